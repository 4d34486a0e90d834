//! Formats groups and their events. Other users choose all names and ids, so these are escaped.

use heliograph_cli::{
    client::{format_timestamp, to_printable},
    console::sanitize,
};
use heliograph_group::{Event, EventKind, GroupInfo, GroupStatus, Origin, Trust};
use indicatif::HumanBytes;
use serde_json::{Value, json};

/// Returns the start of a group's id, followed by its name.
pub(super) fn label(id: &str, name: Option<&str>) -> String {
    match name {
        Some(name) => format!("{id:.8} {name:?}"),
        None => format!("{id:.8}"),
    }
}

/// Returns the ids in quotes, separated by commas.
pub(super) fn quote_all<'a>(ids: impl IntoIterator<Item = &'a String>) -> String {
    ids.into_iter().map(|id| format!("{id:?}")).collect::<Vec<_>>().join(", ")
}

/// Describes a group in one line.
pub(super) fn summary(group: &GroupInfo) -> String {
    let label = label(&group.id, group.name.as_deref());
    let users = quote_all(group.members.iter().map(|member| &member.user));
    match group.status {
        GroupStatus::Active => format!("{label} with {users}"),
        GroupStatus::Invited => format!("{label} (invitation) with {users}"),
        GroupStatus::Removed => format!("{label} (you are no longer a member)"),
    }
}

/// Describes a group with one line for each user.
pub(super) fn details(group: &GroupInfo, own_user: &str) -> String {
    let status = match group.status {
        GroupStatus::Active => "member",
        GroupStatus::Invited => "invited",
        GroupStatus::Removed => "no longer a member",
    };
    let mut lines = vec![format!("Id:      {}", group.id)];
    lines.extend(group.name.as_ref().map(|name| format!("Name:    {name:?}")));
    lines.push(format!("Status:  {status}"));
    if !group.unsent.is_empty() {
        lines.push(format!("Unsent:  {}", quote_all(&group.unsent)));
    }
    for member in &group.members {
        let trust = match member.trust {
            _ if member.user == own_user && member.trust == Trust::Contact => "you",
            Trust::Contact => "contact",
            Trust::Introduced => "not a contact",
            Trust::Conflict => "WARNING: the key differs from your contact",
        };
        let devices = quote_all(&member.devices);
        lines.push(format!("User:    {:?} ({trust}) on {devices}", member.user));
    }
    lines.join("\n")
}

/// Formats an event for people. `flags` are the options of the suggested commands.
pub(super) fn event_text(event: &Event, name: Option<&str>, flags: &str) -> String {
    let Event { group_id: id, seq, kind } = event;
    let label = label(id, name);
    let from = |Origin { sender, device, sent_at_ms, .. }: &Origin| {
        let on = if device == sender { String::new() } else { format!(" on {device:?}") };
        format!("{} {label} from {sender:?}{on}", format_timestamp(sent_at_ms / 1000))
    };
    // An id has only letters, digits, underscores and dashes, but it may look like an option.
    let separator = if id.starts_with('-') { " --" } else { "" };
    let group = format!("{flags}{separator} {id}");
    let change = match kind {
        EventKind::Message { origin, data } => {
            return format!("{}: {}", from(origin), to_printable(data));
        }
        // The suggested path never contains the sender's name, which could be `bob.contact`.
        EventKind::File { origin, file } => {
            return format!(
                "{}: a file {:?} ({})\n    to download: heliograph-group download{group} {seq} \
                 file-{id:.8}-{seq}",
                from(origin),
                file.name,
                HumanBytes(file.size)
            );
        }
        EventKind::Invitation { sender, link } => format!(
            "invitation from {sender:?}, who is not a contact\n    claimed link: {}\n    \
             to accept:    heliograph-group accept{group}\n    \
             to decline:   heliograph-group decline{group}",
            sanitize(link)
        ),
        EventKind::Joined => "you joined the group".to_owned(),
        EventKind::Members { added, removed } => {
            let changes = [(added, "joined"), (removed, "left or was removed")].into_iter();
            let changes = changes
                .flat_map(|(users, verb)| users.iter().map(move |user| format!("{user:?} {verb}")));
            changes.collect::<Vec<_>>().join(", ")
        }
        EventKind::Name { name } => format!("the group is named {name:?}"),
        EventKind::Removed => "you are no longer a member".to_owned(),
        EventKind::Gap => "some messages may be missing".to_owned(),
        EventKind::Unreadable { reason, device } => {
            format!("discarded an unreadable entry from {device:?} ({})", sanitize(reason))
        }
        EventKind::SendFailed { id, reason } => {
            format!("your message {id:?} was not sent ({})", sanitize(reason))
        }
    };
    format!("{label}: {change}")
}

/// Formats an event for programs, without the key of a file.
pub(super) fn event_json(event: &Event) -> Value {
    let mut value = json!(event);
    if let EventKind::File { file, .. } = &event.kind {
        value["file"] = json!({ "name": file.name, "size": file.size });
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTILE: &str = "../\u{1b}[2J\nx";

    fn event(mut fields: Value) -> Event {
        let common = json!({
            "group_id": "0123456789abcdef", "seq": 7, "id": HOSTILE, "sender": HOSTILE,
            "device": "d\u{1b}", "sent_at_ms": u64::MAX,
        });
        fields.as_object_mut().unwrap().extend(common.as_object().unwrap().clone());
        serde_json::from_value(fields).unwrap()
    }

    fn file_event() -> Event {
        let file =
            json!({ "name": HOSTILE, "size": 1, "file_id": "f", "key": "a2V5", "digest": "" });
        event(json!({ "type": "file", "file": file }))
    }

    #[test]
    fn other_users_cannot_control_the_terminal_or_forge_a_line() {
        for event in [
            file_event(),
            event(json!({ "type": "message", "data": "G1sySg==" })),
            event(json!({ "type": "message", "data": "YQpi" })),
            event(json!({ "type": "invitation", "link": HOSTILE })),
            event(json!({ "type": "members", "added": [HOSTILE], "removed": [HOSTILE] })),
            event(json!({ "type": "name", "name": HOSTILE })),
            event(json!({ "type": "unreadable", "reason": HOSTILE })),
            event(json!({ "type": "send_failed", "reason": HOSTILE })),
        ] {
            let text = event_text(&event, Some(HOSTILE), "");
            assert!(!text.replace("\n    ", "").contains(char::is_control), "{text:?}");
        }
    }

    #[test]
    fn file_event_reveals_no_key_and_suggests_a_neutral_path() {
        let text = event_text(&file_event(), None, "");
        assert!(text.ends_with("-group download 0123456789abcdef 7 file-01234567-7"), "{text}");
        assert_eq!(event_json(&file_event())["file"], json!({ "name": HOSTILE, "size": 1 }));
    }
}
