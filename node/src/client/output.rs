//! What the client's commands print: lines for people, or one JSON object a line.

use std::{
    io::{self, Write as _},
    time::{Duration, UNIX_EPOCH},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_client::{FileNotice, Letter, MAGIC, Receipt, Received, Report, SealingKey};
use indicatif::HumanBytes;
use serde_json::json;

use super::contacts::Contacts;
use crate::console::Output;

/// Prints that a letter was accepted.
pub(super) fn sent(output: Output, letter: &Letter, receipt: &Receipt) -> io::Result<()> {
    line(&match output {
        Output::Text => sent_text(letter, receipt),
        Output::Json => json!({
            "message_id": letter.message_id.as_str(),
            "status": "accepted",
            "duplicate": receipt.duplicate,
            "timestamp": receipt.timestamp,
        })
        .to_string(),
    })
}

fn sent_text(letter: &Letter, receipt: &Receipt) -> String {
    let id = letter.message_id.as_str();
    if receipt.duplicate {
        format!("{id}: had been accepted before")
    } else {
        format!("{id}: accepted, on disk on a majority")
    }
}

/// What a message is to its reader.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Seal {
    /// Anybody on its way may have written it.
    None,
    /// Its sender wrote it.
    Opened,
    /// It is sealed and cannot be opened, and why.
    Shut(String),
}

/// Prints a message after it was opened. Answers whether it may be acknowledged: what cannot be opened yet waits on.
pub(super) fn received(
    output: Output,
    (sealing, contacts): (&SealingKey, &Contacts),
    message: &Received,
) -> io::Result<bool> {
    let mut message = message.clone();
    let seal = match open(sealing, contacts, &message) {
        Ok(None) => Seal::None,
        Ok(Some(content)) => {
            message.content = content.into();
            Seal::Opened
        }
        Err(why) => Seal::Shut(why),
    };
    line(&match output {
        Output::Text => received_text(&message, &seal),
        Output::Json => received_json(&message, &seal),
    })?;
    Ok(!matches!(seal, Seal::Shut(_)))
}

/// Whether a message is not sealed, or can be opened.
pub(super) fn opens((sealing, contacts): (&SealingKey, &Contacts), message: &Received) -> bool {
    open(sealing, contacts, message).is_ok()
}

fn open(
    sealing: &SealingKey,
    contacts: &Contacts,
    message: &Received,
) -> Result<Option<Vec<u8>>, String> {
    if message.file.is_some() || message.report.is_some() || !message.content.starts_with(&MAGIC) {
        return Ok(None);
    }
    let linked = message.copy_for.as_ref().map(|device| contacts.key_of_linked(device));
    let linked = linked.transpose()?;
    let sealing = linked.as_ref().unwrap_or(sealing);
    let from = contacts.find(&message.sender).map_err(|error| format!("{error:#}"))?;
    let from = from.ok_or("add who sent it with `heliograph contact add`, and receive again")?;
    let opened = sealing.open(&from, message.sealed_id().as_str(), &message.content);
    let changed = "it was not sealed with the keys that you have of each other; has one of you a new phone? Pass your \
                   contacts on again. `--ack --discard` drops it";
    opened.map(Some).map_err(|_| changed.to_owned())
}

/// Prints that numbers will never come.
pub(super) fn skipped(
    output: Output,
    priority: &str,
    [from, to]: [u64; 2],
    reason: &str,
) -> io::Result<()> {
    line(&match output {
        Output::Text => format!("{priority} #{from} to #{to}: {reason}"),
        Output::Json => json!({
            "skipped": { "priority": priority, "from": from, "to": to, "reason": reason }
        })
        .to_string(),
    })
}

fn received_text(message: &Received, seal: &Seal) -> String {
    let (priority, seq) = (message.priority.name(), message.seq);
    let content = match (&message.report, &message.file, seal) {
        (Some(report), ..) => report_text(report),
        (None, Some(file), _) => file_text(file),
        _ if message.content_lost => {
            "(the gateway lost the content: ask the sender to send it again)".to_owned()
        }
        _ if message.content_missing => "(too large to be copied: that device has it)".to_owned(),
        (None, None, Seal::Opened) => printable(&message.content),
        (None, None, Seal::None) => format!("(not sealed) {}", printable(&message.content)),
        (None, None, Seal::Shut(why)) => format!("(sealed, and waits: {why})"),
    };
    let at = time(message.timestamp);
    let copy = message.copy_for.as_ref();
    let to = copy.map(|device| format!(" to {:?}", device.as_str())).unwrap_or_default();
    format!("{at} {priority} #{seq} from {:?}{to}: {content}", message.sender.as_str())
}

fn report_text(Report { receipt_for, status, .. }: &Report) -> String {
    format!("your message {:?}: {}", receipt_for.as_str(), printable(status.as_bytes()))
}

fn file_text(file: &FileNotice) -> String {
    let size = HumanBytes(file.size);
    let name = match file.file_name.as_str() {
        "" => String::new(),
        name => format!(" {name:?}"),
    };
    // What stands here is pasted into a shell.
    let id = match file.file_id.bytes().all(|one| one.is_ascii_alphanumeric()) {
        true => &file.file_id,
        false => "(the gateway gave no id)",
    };
    format!("a file{name} ({size}): heliograph file get {id} FILE")
}

/// A time in seconds since the Unix epoch.
pub(super) fn time(seconds: u64) -> impl std::fmt::Display {
    let time = UNIX_EPOCH + Duration::from_secs(seconds.min(MAX_TIMESTAMP));
    humantime::format_rfc3339_seconds(time)
}

/// The end of the year 9999: what RFC 3339 can write.
const MAX_TIMESTAMP: u64 = 253_402_300_799;

/// Text that cannot play with a terminal, or Base64.
fn printable(content: &[u8]) -> String {
    match std::str::from_utf8(content) {
        // Further lines stand in: nobody writes one that looks like another message.
        Ok(text) if !text.trim_end().contains(|c: char| c.is_control() && !"\t\n".contains(c)) => {
            text.trim_end().replace('\n', "\n    ")
        }
        _ => format!("base64:{}", STANDARD.encode(content)),
    }
}

fn received_json(message: &Received, seal: &Seal) -> String {
    let mut line = json!({
        "message_id": message.message_id.as_str(),
        "sender_id": message.sender.as_str(),
        "recipient_id": message.recipient.as_str(),
        "priority": message.priority.name(),
        "seq": message.seq,
        "timestamp": message.timestamp,
        "content": STANDARD.encode(&message.content),
    });
    if message.file.is_none() && message.report.is_none() {
        line["sealed"] = json!(*seal != Seal::None);
    }
    if let Some(device) = &message.copy_for {
        line["copy_for"] = json!(device.as_str());
    }
    if message.content_lost {
        line["content_lost"] = json!(true);
    }
    if message.content_missing {
        line["content_missing"] = json!(true);
    }
    if let Seal::Shut(why) = seal {
        line["waits"] = json!(why);
    }
    if let Some(file) = &message.file {
        line["file"] = json!(file);
    }
    if let Some(report) = &message.report {
        line["receipt"] = json!(report);
    }
    line.to_string()
}

fn line(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    writeln!(out, "{text}")?;
    out.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(content: &[u8]) -> Received {
        serde_json::from_value(json!({
            "message_id": "m1",
            "sender_id": "alice",
            "recipient_id": "bob",
            "content": STANDARD.encode(content),
            "priority": "high",
            "timestamp": 1_700_000_000,
            "seq": 7,
        }))
        .unwrap()
    }

    #[test]
    fn a_message_is_a_line_for_people() {
        assert_eq!(
            received_text(&message("grüß dich\n".as_bytes()), &Seal::Opened),
            "2023-11-14T22:13:20Z high #7 from \"alice\": grüß dich"
        );
        let plain = received_text(&message(b"hello"), &Seal::None);
        assert!(plain.ends_with("from \"alice\": (not sealed) hello"), "{plain}");
    }

    #[test]
    fn nothing_a_sender_writes_reaches_the_terminal_raw() {
        for content in [&b"\x1b[2J"[..], b"\xff\xfe", b"a\rb"] {
            let text = received_text(&message(content), &Seal::Opened);
            assert!(text.contains("from \"alice\": base64:"), "{text}");
        }
    }

    #[test]
    fn a_file_is_told_with_the_way_to_it() {
        let mut told = message(b"");
        told.file = serde_json::from_value(json!({
            "file_id": "ab12", "size": 2048, "file_name": "sea\u{1b}.jpg",
        }))
        .unwrap();
        let text = received_text(&told, &Seal::None);
        assert!(text.ends_with("(2.00 KiB): heliograph file get ab12 FILE"), "{text}");
        assert!(!text.contains('\u{1b}'));
        assert!(received_json(&told, &Seal::None).contains(r#""file_id":"ab12""#));
    }

    #[test]
    fn a_message_is_a_json_object_for_scripts() {
        let json: serde_json::Value =
            serde_json::from_str(&received_json(&message(b"\xff\n"), &Seal::Opened)).unwrap();
        assert_eq!(json["content"], "/wo=");
        assert_eq!(json["seq"], 7);
        assert_eq!(json["priority"], "high");
    }
}
