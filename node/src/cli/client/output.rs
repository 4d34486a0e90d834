//! What the client's commands print: lines for people, or one JSON object a line.

use std::{
    io::{self, Write as _},
    time::{Duration, UNIX_EPOCH},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_client::{
    DeliveryReport, DeviceEncryptionKey, FileNotification, MESSAGE_MAGIC, OutgoingMessage,
    ReceivedMessage, SendReceipt,
};
use indicatif::HumanBytes;
use serde_json::json;

use super::contact::ContactStore;
use crate::cli::console::OutputFormat;

/// Prints that a letter was accepted.
pub(super) fn print_sent(
    output: OutputFormat,
    message: &OutgoingMessage,
    receipt: &SendReceipt,
) -> io::Result<()> {
    write_line(&match output {
        OutputFormat::Text => format_sent(message, receipt),
        OutputFormat::Json => json!({
            "message_id": message.message_id.as_str(),
            "status": "accepted",
            "duplicate": receipt.duplicate,
            "timestamp": receipt.timestamp,
        })
        .to_string(),
    })
}

fn format_sent(message: &OutgoingMessage, receipt: &SendReceipt) -> String {
    let id = message.message_id.as_str();
    if receipt.duplicate {
        format!("{id}: had been accepted before")
    } else {
        format!("{id}: accepted, on disk on a majority")
    }
}

/// What a message is to its reader.
#[derive(Clone, Debug, PartialEq, Eq)]
enum EncryptionStatus {
    /// Anybody on its way may have written it.
    Plaintext,
    /// Its sender wrote it.
    Decrypted,
    /// It is sealed and cannot be opened, and why.
    Undecryptable(String),
}

/// Prints a message after it was opened. Answers whether it may be acknowledged: what cannot be opened yet waits on.
pub(super) fn print_received(
    output: OutputFormat,
    (encryption_key, contacts): (&DeviceEncryptionKey, &ContactStore),
    message: &ReceivedMessage,
) -> io::Result<bool> {
    let mut message = message.clone();
    let status = match decrypt(encryption_key, contacts, &message) {
        Ok(None) => EncryptionStatus::Plaintext,
        Ok(Some(content)) => {
            message.content = content.into();
            EncryptionStatus::Decrypted
        }
        Err(reason) => EncryptionStatus::Undecryptable(reason),
    };
    write_line(&match output {
        OutputFormat::Text => format_received(&message, &status),
        OutputFormat::Json => format_received_json(&message, &status),
    })?;
    Ok(!matches!(status, EncryptionStatus::Undecryptable(_)))
}

/// Whether a message is not sealed, or can be opened.
pub(super) fn is_readable(
    (encryption_key, contacts): (&DeviceEncryptionKey, &ContactStore),
    message: &ReceivedMessage,
) -> bool {
    decrypt(encryption_key, contacts, message).is_ok()
}

fn decrypt(
    encryption_key: &DeviceEncryptionKey,
    contacts: &ContactStore,
    message: &ReceivedMessage,
) -> Result<Option<Vec<u8>>, String> {
    if message.file.is_some()
        || message.report.is_some()
        || !message.content.starts_with(&MESSAGE_MAGIC)
    {
        return Ok(None);
    }
    let linked_key = message.copy_for.as_ref().map(|device| contacts.linked_device_key(device));
    let linked_key = linked_key.transpose()?;
    let encryption_key = linked_key.as_ref().unwrap_or(encryption_key);
    let sender = contacts.find(&message.sender).map_err(|error| format!("{error:#}"))?;
    let sender =
        sender.ok_or("add who sent it with `heliograph contact add`, and receive again")?;
    let decrypted =
        encryption_key.decrypt(&sender, message.original_id().as_str(), &message.content);
    let key_mismatch = "it was not sealed with the keys that you have of each other; has one of you a new phone? Pass your \
                   contacts on again. `--ack --discard` drops it";
    decrypted.map(Some).map_err(|_| key_mismatch.to_owned())
}

/// Prints that numbers will never come.
pub(super) fn print_skipped(
    output: OutputFormat,
    priority: &str,
    [from, to]: [u64; 2],
    reason: &str,
) -> io::Result<()> {
    write_line(&match output {
        OutputFormat::Text => format!("{priority} #{from} to #{to}: {reason}"),
        OutputFormat::Json => json!({
            "skipped": { "priority": priority, "from": from, "to": to, "reason": reason }
        })
        .to_string(),
    })
}

fn format_received(message: &ReceivedMessage, status: &EncryptionStatus) -> String {
    let (priority, seq) = (message.priority.name(), message.seq);
    let content = match (&message.report, &message.file, status) {
        (Some(report), ..) => format_report(report),
        (None, Some(file), _) => format_file_notice(file),
        _ if message.content_lost => {
            "(the gateway lost the content: ask the sender to send it again)".to_owned()
        }
        _ if message.content_missing => "(too large to be copied: that device has it)".to_owned(),
        (None, None, EncryptionStatus::Decrypted) => to_printable(&message.content),
        (None, None, EncryptionStatus::Plaintext) => {
            format!("(not sealed) {}", to_printable(&message.content))
        }
        (None, None, EncryptionStatus::Undecryptable(reason)) => {
            format!("(sealed, and waits: {reason})")
        }
    };
    let timestamp = format_timestamp(message.timestamp);
    let copy_for = message.copy_for.as_ref();
    let to = copy_for.map(|device| format!(" to {:?}", device.as_str())).unwrap_or_default();
    format!("{timestamp} {priority} #{seq} from {:?}{to}: {content}", message.sender.as_str())
}

fn format_report(DeliveryReport { receipt_for, status, .. }: &DeliveryReport) -> String {
    format!("your message {:?}: {}", receipt_for.as_str(), to_printable(status.as_bytes()))
}

fn format_file_notice(file: &FileNotification) -> String {
    let size = HumanBytes(file.size);
    let name = match file.file_name.as_str() {
        "" => String::new(),
        name => format!(" {name:?}"),
    };
    // What stands here is pasted into a shell.
    let id = match file.file_id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        true => &file.file_id,
        false => "(the gateway gave no id)",
    };
    format!("a file{name} ({size}): heliograph file get {id} FILE")
}

/// A time in seconds since the Unix epoch.
pub(super) fn format_timestamp(seconds: u64) -> impl std::fmt::Display {
    let time = UNIX_EPOCH + Duration::from_secs(seconds.min(MAX_TIMESTAMP));
    humantime::format_rfc3339_seconds(time)
}

/// The end of the year 9999: what RFC 3339 can write.
const MAX_TIMESTAMP: u64 = 253_402_300_799;

/// Text that cannot play with a terminal, or Base64.
fn to_printable(content: &[u8]) -> String {
    match std::str::from_utf8(content) {
        // Further lines stand in: nobody writes one that looks like another message.
        Ok(text) if !text.trim_end().contains(|c: char| c.is_control() && !"\t\n".contains(c)) => {
            text.trim_end().replace('\n', "\n    ")
        }
        _ => format!("base64:{}", STANDARD.encode(content)),
    }
}

fn format_received_json(message: &ReceivedMessage, status: &EncryptionStatus) -> String {
    let mut object = json!({
        "message_id": message.message_id.as_str(),
        "sender_id": message.sender.as_str(),
        "recipient_id": message.recipient.as_str(),
        "priority": message.priority.name(),
        "seq": message.seq,
        "timestamp": message.timestamp,
        "content": STANDARD.encode(&message.content),
    });
    if message.file.is_none() && message.report.is_none() {
        object["sealed"] = json!(*status != EncryptionStatus::Plaintext);
    }
    if let Some(device) = &message.copy_for {
        object["copy_for"] = json!(device.as_str());
    }
    if message.content_lost {
        object["content_lost"] = json!(true);
    }
    if message.content_missing {
        object["content_missing"] = json!(true);
    }
    if let EncryptionStatus::Undecryptable(reason) = status {
        object["waits"] = json!(reason);
    }
    if let Some(file) = &message.file {
        object["file"] = json!(file);
    }
    if let Some(report) = &message.report {
        object["receipt"] = json!(report);
    }
    object.to_string()
}

fn write_line(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    writeln!(out, "{text}")?;
    out.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(content: &[u8]) -> ReceivedMessage {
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
    fn text_output_formats_message_as_one_line() {
        assert_eq!(
            format_received(&message("grüß dich\n".as_bytes()), &EncryptionStatus::Decrypted),
            "2023-11-14T22:13:20Z high #7 from \"alice\": grüß dich"
        );
        let plaintext = format_received(&message(b"hello"), &EncryptionStatus::Plaintext);
        assert!(plaintext.ends_with("from \"alice\": (not sealed) hello"), "{plaintext}");
    }

    #[test]
    fn unprintable_content_is_base64_encoded() {
        for content in [&b"\x1b[2J"[..], b"\xff\xfe", b"a\rb"] {
            let text = format_received(&message(content), &EncryptionStatus::Decrypted);
            assert!(text.contains("from \"alice\": base64:"), "{text}");
        }
    }

    #[test]
    fn file_notice_includes_download_command() {
        let mut notice = message(b"");
        notice.file = serde_json::from_value(json!({
            "file_id": "ab12", "size": 2048, "file_name": "sea\u{1b}.jpg",
        }))
        .unwrap();
        let text = format_received(&notice, &EncryptionStatus::Plaintext);
        assert!(text.ends_with("(2.00 KiB): heliograph file get ab12 FILE"), "{text}");
        assert!(!text.contains('\u{1b}'));
        assert!(
            format_received_json(&notice, &EncryptionStatus::Plaintext)
                .contains(r#""file_id":"ab12""#)
        );
    }

    #[test]
    fn json_output_contains_message_fields() {
        let json: serde_json::Value = serde_json::from_str(&format_received_json(
            &message(b"\xff\n"),
            &EncryptionStatus::Decrypted,
        ))
        .unwrap();
        assert_eq!(json["content"], "/wo=");
        assert_eq!(json["seq"], 7);
        assert_eq!(json["priority"], "high");
    }
}
