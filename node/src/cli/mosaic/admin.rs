//! The `heliograph mosaic` commands for operators: user management and moderation.

use heliograph_client::AdminClient;
use heliograph_mosaic_wire::{
    Reference,
    api::{
        HideResponse, MosaicBlocklist, MosaicUser, ServedUsers, UnapprovedRecord, UnapprovedRecords,
    },
};

use super::args::UserCommand;
use crate::{
    cli::{
        cluster::{AdminArgs, ClusterClient, listing::Listing},
        console::{
            OutputFormat, format_age, format_time_left, outln, print_done, print_json,
            print_result, sanitize, shell_word,
        },
        table::Table,
    },
    clock,
    exit::ExitError,
};

/// Adds keys, records, kinds or blobs to the blocklist. With `remove`, also deletes their data.
pub(super) async fn hide(
    admin: &AdminArgs,
    keys: &[String],
    reason: &str,
    remove: bool,
) -> Result<(), ExitError> {
    let client = ClusterClient::from_args(admin)?;
    for key in keys {
        let response = client.call(async |api| api.hide_records(key, reason, remove).await).await?;
        print_result(admin.output, &response, describe_takedown(&response, reason, remove));
    }
    Ok(())
}

/// Describes what a takedown has done, what remains, and the commands that take down the rest.
fn describe_takedown(response: &HideResponse, reason: &str, remove: bool) -> String {
    if response.is_missing {
        return "done: blocked the id, but no record with this id is stored. If a newer version has \
                replaced the record, hide its address. If the record was removed earlier, \
                `heliograph mosaic log` shows what was kept."
            .to_owned();
    }
    let mut lines = vec![format!("done: {}", if remove { "removed" } else { "hidden" })];
    let (addresses, blobs): (Vec<_>, Vec<_>) =
        response.remaining.iter().partition(|key| key.parse::<Reference>().is_ok());
    for (keys, heading) in [
        (addresses, "Other versions of the record remain. To include all versions, run:"),
        (
            blobs,
            "These files remain, because another key has uploaded them and may belong to an \
             innocent user.\nTo include a file, run:",
        ),
    ] {
        lines.extend(keys.first().map(|_| heading.to_owned()));
        lines.extend(keys.iter().map(|key| hide_command(key, reason, remove)));
    }
    if response.is_truncated {
        lines.push("More files remain. After --remove, `heliograph mosaic log` lists all.".into());
    }
    lines.join("\n")
}

/// Returns an indented command that hides or removes `key`.
pub(super) fn hide_command(key: &str, reason: &str, remove: bool) -> String {
    let flag = if remove { " --remove" } else { "" };
    format!("  heliograph mosaic hide {key} --reason={}{flag}", shell_word(reason))
}

/// Removes keys, records, kinds or blobs from the blocklist.
pub(super) async fn unhide(admin: &AdminArgs, keys: &[String]) -> Result<(), ExitError> {
    let client = ClusterClient::from_args(admin)?;
    for key in keys {
        client.call(async |api| api.unhide_records(key).await).await?;
        print_done(admin.output, "unhidden");
    }
    Ok(())
}

/// Prints the Mosaic users, records, kinds and uploaded files (blobs) that an operator has hidden
/// from clients.
pub(super) async fn list_hidden(admin: &AdminArgs) -> Result<(), ExitError> {
    let entries = admin.call(AdminClient::hidden_records).await?;
    if admin.output == OutputFormat::Json {
        print_json(&MosaicBlocklist { hidden: entries, next: None });
        return Ok(());
    }
    if entries.is_empty() {
        outln!("nothing is hidden");
    }
    for entry in entries {
        let note = if entry.removed { ", removed" } else { "" };
        let (reason, age) = (sanitize(&entry.reason), format_age(entry.since));
        outln!("{}\n  {reason} ({age} ago{note})", entry.key);
    }
    Ok(())
}

/// Prints the Mosaic records that are waiting for a moderator's approval.
pub(super) async fn list_unapproved(admin: &AdminArgs) -> Result<(), ExitError> {
    let records = admin.call(AdminClient::unapproved_records).await?;
    if admin.output == OutputFormat::Json {
        print_json(&UnapprovedRecords { records });
        return Ok(());
    }
    if records.is_empty() {
        outln!("no records await moderation");
    }
    for UnapprovedRecord { id, author, since, bytes, text, tags } in records {
        outln!("{id}\n  by {author}, {} ago, {bytes} bytes", format_age(since));
        for line in tags.lines() {
            outln!("  tag: {}", sanitize(line));
        }
        for line in text.iter().flat_map(|text| text.lines()) {
            outln!("  > {}", sanitize(line));
        }
    }
    Ok(())
}

/// Approves the given Mosaic records, which are waiting for a moderator's decision. Declines them
/// instead if `approve` is `false`.
pub(super) async fn moderate(
    admin: &AdminArgs,
    records: &[Reference],
    approve: bool,
) -> Result<(), ExitError> {
    let client = ClusterClient::from_args(admin)?;
    for id in records {
        client.call(async |api| api.moderate_record(&id.to_string(), approve).await).await?;
        print_done(admin.output, if approve { "approved" } else { "declined" });
    }
    Ok(())
}

/// Prints the moderation log, newest entry first.
pub(super) async fn print_moderation_log(admin: &AdminArgs) -> Result<(), ExitError> {
    let client = ClusterClient::from_args(admin)?;
    let mut page = client.call(async |api| api.moderation_log(u64::MAX).await).await?;
    if page.is_empty() && admin.output == OutputFormat::Text {
        outln!("the moderation log is empty");
    }
    while let Some(last) = page.last() {
        for entry in &page {
            let (age, reason) = (format_age(entry.time), sanitize(&entry.reason));
            let text = format!("{} {age} ago  {reason}\n  {}", entry.action, entry.key);
            print_result(admin.output, entry, text);
        }
        page = client.call(async |api| api.moderation_log(last.number).await).await?;
    }
    Ok(())
}

/// Runs `heliograph mosaic user`, which adds, removes or lists the users whose records the Mosaic
/// server accepts.
pub(super) async fn run_user_command(command: &UserCommand) -> Result<(), ExitError> {
    match command {
        UserCommand::Add { ttl, key, admin } => {
            let until = ttl.map(|ttl| clock::since_epoch().saturating_add(ttl).as_secs());
            admin.call(async |api| api.add_mosaic_user(&key.to_string(), until).await).await?;
            print_done(admin.output, "added");
        }
        UserCommand::Remove { key, admin } => {
            admin.call(async |api| api.remove_mosaic_user(&key.to_string()).await).await?;
            print_done(admin.output, "removed the user; existing records are kept");
        }
        UserCommand::List(admin) => list_users(admin).await?,
    }
    Ok(())
}

async fn list_users(admin: &AdminArgs) -> Result<(), ExitError> {
    let fetch = async |client: &ClusterClient, cursor: Option<&str>| {
        let page = client.call(async |api| api.mosaic_users(cursor).await).await?;
        if cursor.is_none() && admin.output == OutputFormat::Text {
            if !matches!(page.serves, ServedUsers::Allowlist) {
                outln!(
                    "the server is open to all users; set `mosaic-users` to `allowlist` to \
                     restrict it to the listed users"
                );
            } else if page.users.is_empty() {
                outln!("no users have been added, so the server accepts no records");
            }
        }
        Ok((page.users, page.next))
    };
    let listing = Listing { table: Table::default(), format_row: format_user, if_empty: "" };
    listing.print(admin, fetch).await
}

fn format_user(user: &MosaicUser) -> Vec<String> {
    let expiry = match user.until {
        None => String::new(),
        Some(until) if until <= clock::now_secs() => ", expired".to_owned(),
        Some(until) => format!(", {} left", format_time_left(until)),
    };
    vec![user.key.clone(), format!("{} ago{expiry}", format_age(user.since))]
}

#[cfg(test)]
mod tests {
    use heliograph_mosaic_wire::api::MosaicOutcome;

    use super::*;

    #[test]
    fn takedown_prints_the_command_that_removes_each_remaining_file() {
        let hash = "ab".repeat(32);
        let response = HideResponse {
            outcome: MosaicOutcome::Done,
            remaining: vec![hash.clone()],
            is_truncated: false,
            is_missing: false,
        };
        let text = describe_takedown(&response, "court order", true);
        let command = format!("\n  heliograph mosaic hide {hash} --reason='court order' --remove");
        assert!(text.starts_with("done: removed\nThese files remain"), "{text}");
        assert!(text.ends_with(&command), "{text}");
    }
}
