//! The JSON of messages and acknowledgements, the same over REST and WebSocket.

use std::{io::Write as _, time::Duration};

use bytes::Bytes;
use heliograph_contracts::{
    AckItem, Terms,
    model::{DeviceId, Message, MessageId, Priority},
};
use heliograph_server::{FieldError, Problem};
use serde_json::value::RawValue;

use crate::{
    address::Address,
    annex, base64, codes,
    fields::{Gather, Object, field, missing, shown_id},
};

/// Messages that one acknowledgement names at most; a receive answers 1,000 at most.
pub(crate) const ACK_ITEMS_MAX: usize = 1_000;

/// A message a client wants stored.
#[derive(Debug)]
pub(crate) struct MessageRequest {
    pub(crate) recipient: DeviceId,
    /// `None` where the client leaves it to us.
    pub(crate) message_id: Option<MessageId>,
    pub(crate) priority: Priority,
    pub(crate) ttl: Option<Duration>,
    pub(crate) content: Bytes,
    /// Whether the sender wants to know what becomes of it.
    pub(crate) wants_receipt: bool,
    /// Fields that are the recipient's business, as members of a JSON object.
    pub(crate) members: String,
}

impl MessageRequest {
    /// Checks every field, by what clients may do.
    pub(crate) fn parse(object: &Object<'_>, terms: &Terms) -> Result<Self, Problem> {
        let mut errors = Gather::default();
        let recipient = errors.take(object.device("recipient_id"));
        let message_id = errors.take(object.message_id("message_id"));
        let priority = errors.take(object.priority("priority"));
        let ttl = errors.take(ttl(object, terms.ttl_max));
        let wants_receipt = errors.take(object.optional("receipt", "must be true or false"));
        let content = match content(object, terms.content_bytes_max) {
            Ok(content) => Some(content),
            Err(ContentError::Field(error)) => errors.take(Err(error)),
            Err(ContentError::TooLarge) => return Err(too_large(terms)),
        };
        errors.finish()?;
        let members = unknown(object);
        let has_room = content.as_ref().is_none_or(|content| {
            content.len().saturating_add(members.len()) <= terms.content_bytes_max
        });
        if !has_room {
            return Err(too_large(terms));
        }
        let wants_receipt = wants_receipt.flatten().unwrap_or_default();
        match (recipient, message_id, priority, ttl, content) {
            (Some(recipient), Some(message_id), Some(priority), Some(ttl), Some(content)) => {
                Ok(Self { recipient, message_id, priority, ttl, content, wants_receipt, members })
            }
            _ => unreachable!("a missing value has noted an error"),
        }
    }
}

fn too_large(terms: &Terms) -> Problem {
    let detail = format!(
        "Send at most {} bytes of content, with what further fields take.",
        terms.content_bytes_max
    );
    Problem::from(codes::CONTENT_TOO_LARGE).detail(detail)
}

/// What a message's sender says to us, and what we say to its recipient.
const KNOWN: [&str; 18] = [
    "type",
    "message_id",
    "sender_message_id",
    "sender_id",
    "recipient_id",
    "content",
    "priority",
    "timestamp",
    "timestamp_ms",
    "seq",
    "mailbox_cursor",
    "ttl_seconds",
    "receipt",
    "file_id",
    "url",
    "copy_for",
    "content_missing",
    "content_lost",
];

/// All other fields, the last of each name, as members of a JSON object.
fn unknown(object: &Object<'_>) -> String {
    let mut members = Vec::new();
    for (index, (name, value)) in object.fields().enumerate() {
        let comes_again = || object.fields().skip(index + 1).any(|(later, _)| later == name);
        if KNOWN.contains(&name) || comes_again() {
            continue;
        }
        if !members.is_empty() {
            members.push(b',');
        }
        write_text(&mut members, name);
        members.push(b':');
        members.extend_from_slice(value.get().as_bytes());
    }
    String::from_utf8(members).expect("JSON is text")
}

enum ContentError {
    Field(FieldError),
    TooLarge,
}

fn content(object: &Object<'_>, bytes_max: usize) -> Result<Bytes, ContentError> {
    let text = object.required_text("content").map_err(ContentError::Field)?;
    let content = base64::decode(&text)
        .map_err(|error| ContentError::Field(field("content", "invalid", error.to_string())))?;
    if content.is_empty() {
        return Err(ContentError::Field(field("content", "invalid", "must not be empty")));
    }
    if content.len() > bytes_max {
        return Err(ContentError::TooLarge);
    }
    Ok(content.into())
}

/// Reads `ttl_seconds`.
pub(crate) fn ttl(object: &Object<'_>, ttl_max: Duration) -> Result<Option<Duration>, FieldError> {
    let name = "ttl_seconds";
    let Some(seconds) = object.whole(name, "must be a whole number of seconds")? else {
        return Ok(None);
    };
    let ttl = Duration::from_secs(seconds);
    if seconds == 0 || ttl > ttl_max {
        let detail = format!("must be 1 to {}", ttl_max.as_secs());
        return Err(field(name, "out_of_range", detail));
    }
    Ok(Some(ttl))
}

/// Reads `message_ids`, `message_id` and `seqs`.
pub(crate) fn parse_acknowledgement(object: &Object<'_>) -> Result<Vec<AckItem>, Problem> {
    let mut errors = Gather::default();
    let mut items = Vec::new();
    if !["message_ids", "message_id", "seqs"].into_iter().any(|name| object.has(name)) {
        errors.push(missing("message_ids"));
    }
    let list = "must be an array of strings";
    if let Some(Some(ids)) = errors.take(object.optional::<Vec<String>>("message_ids", list)) {
        for id in ids.iter().take(ACK_ITEMS_MAX + 1) {
            items.extend(errors.take(shown_id("message_ids", id)).map(AckItem::Id));
        }
    }
    if let Some(Some(id)) = errors.take(object.text("message_id")) {
        items.extend(errors.take(shown_id("message_id", &id)).map(AckItem::Id));
    }
    let seqs = parse_seqs("seqs", object, &mut errors);
    items.extend(seqs.into_iter().map(|(priority, seq)| AckItem::Seq(priority, seq)));
    if items.len() > ACK_ITEMS_MAX {
        let detail = format!("must name at most {ACK_ITEMS_MAX} messages in all");
        errors.push(field("message_ids", "too_many", detail));
    }
    errors.finish()?;
    Ok(items)
}

/// Reads what a device got over an earlier connection: `received` of its `auth` frame.
pub(crate) fn parse_received(object: &Object<'_>) -> Result<Vec<(Priority, u64)>, Problem> {
    let mut errors = Gather::default();
    let received = parse_seqs("received", object, &mut errors);
    if received.len() > ACK_ITEMS_MAX {
        let detail = format!("must name at most {ACK_ITEMS_MAX} messages");
        errors.push(field("received", "too_many", detail));
    }
    errors.finish()?;
    Ok(received)
}

/// Reads an optional array of `{priority, seq}`, up to one more than may be.
fn parse_seqs(
    name: &'static str,
    object: &Object<'_>,
    errors: &mut Gather,
) -> Vec<(Priority, u64)> {
    let list = "must be an array of {priority, seq}";
    let seqs = errors.take(object.optional::<Vec<&RawValue>>(name, list));
    let seqs = seqs.flatten().unwrap_or_default().into_iter().take(ACK_ITEMS_MAX + 1);
    seqs.filter_map(|seq| errors.take(parse_seq(name, seq))).collect()
}

fn parse_seq(name: &'static str, value: &RawValue) -> Result<(Priority, u64), FieldError> {
    let wrong = |_| field(name, "wrong_type", "must be an array of {priority, seq}");
    let object: Object<'_> = serde_json::from_str(value.get()).map_err(wrong)?;
    let in_list = |error: FieldError| FieldError { field: name, ..error };
    let priority = object.told_priority("priority").map_err(in_list)?;
    let seq = object.whole("seq", "seq must be a whole number").map_err(in_list)?;
    let seq = seq.ok_or_else(|| field(name, "missing", "seq must be present"))?;
    Ok((priority, seq))
}

/// Appends a JSON string.
pub(crate) fn write_text(out: &mut Vec<u8>, text: &str) {
    serde_json::to_writer(out, text).expect("a string is JSON, and a vector takes it");
}

/// Appends a message as its recipient gets it, who reaches us at `address`.
pub(crate) fn write_message(
    out: &mut Vec<u8>,
    message: &Message,
    recipient: &DeviceId,
    address: &Address,
) {
    let (copy_for, stored) = annex::original(&message.content);
    let (annex, content) = annex::split(stored);
    let kind = match (&annex.file, annex.is_receipt) {
        (Some(_), _) => "file",
        (None, true) => "receipt",
        (None, false) => "message",
    };
    out.extend_from_slice(b"{\"type\":\"");
    out.extend_from_slice(kind.as_bytes());
    out.extend_from_slice(b"\",\"message_id\":");
    write_text(out, message.message_id.as_str());
    if let Some(given) = message.message_id.unmarked() {
        out.extend_from_slice(b",\"sender_message_id\":");
        write_text(out, given.as_str());
    }
    out.extend_from_slice(b",\"sender_id\":");
    write_text(out, message.sender.as_str());
    out.extend_from_slice(b",\"recipient_id\":");
    write_text(out, recipient.as_str());
    out.extend_from_slice(b",\"content\":\"");
    base64::encode_into(content, out);
    let written = write!(
        out,
        "\",\"priority\":\"{}\",\"timestamp\":{},\"timestamp_ms\":{},\"seq\":{}",
        message.priority.name(),
        message.accepted_ms / 1000,
        message.accepted_ms,
        message.seq
    );
    written.expect("a vector takes it");
    if let Some(id) = &annex.file {
        out.extend_from_slice(b",\"file_id\":");
        write_text(out, id);
        out.extend_from_slice(b",\"url\":");
        write_text(out, &address.file(id));
    }
    if let Some(device) = copy_for {
        out.extend_from_slice(b",\"copy_for\":");
        write_text(out, device);
        if kind == "message" && content.is_empty() && !message.is_content_lost() {
            out.extend_from_slice(b",\"content_missing\":true");
        }
    }
    if message.is_content_lost() {
        out.extend_from_slice(b",\"content_lost\":true");
    }
    if !annex.members.is_empty() {
        out.push(b',');
        out.extend_from_slice(annex.members.as_bytes());
    }
    out.push(b'}');
}
