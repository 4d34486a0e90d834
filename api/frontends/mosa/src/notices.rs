//! Notices: mailbox entries that only the gateway creates, to tell a device that it has work to do.

use std::time::Duration;

use bytes::Bytes;
use heliograph_cluster_api::{
    entities::{MailboxMessage, Transaction},
    model::{DeviceId, MessageId, Priority},
};
pub(crate) use heliograph_mosa_wire::messages::Notice;

use crate::wire::{
    message::write_json_string,
    metadata::{MessageMetadata, NoticeMetadata},
};

/// Sends a notice as part of a transaction, whose owner pays for it. The recipient sees `sender`,
/// the device that caused the notice, as `sender_id`.
///
/// The recipient's policy and blocks do not apply, so the caller must decide whether `sender` may
/// reach `recipient`. Only a full mailbox drops a notice.
pub(crate) fn send_notice(
    txn: &mut Transaction<'_>,
    recipient: &DeviceId,
    sender: &DeviceId,
    notice: &Notice,
) {
    send_expiring_notice(txn, (recipient, sender), notice, None);
}

/// Sends a notice like [`send_notice`]. It expires after `ttl`, or after the cluster's default.
pub(crate) fn send_expiring_notice(
    txn: &mut Transaction<'_>,
    (recipient, sender): (&DeviceId, &DeviceId),
    notice: &Notice,
    ttl: Option<Duration>,
) {
    let mut fields = Vec::new();
    let kind = match notice {
        Notice::Group { group_id } => {
            fields.extend_from_slice(b"\"group_id\":");
            write_json_string(&mut fields, group_id);
            "group"
        }
        Notice::KeyPackages => "key_packages",
        Notice::Devices => "devices",
    };
    let metadata = MessageMetadata {
        extra_fields: String::from_utf8_lossy(&fields),
        notice: Some(NoticeMetadata { kind, sender: sender.as_str() }),
        ..MessageMetadata::default()
    };
    let message_id = MessageId::new(&hex::encode(txn.generate_id()));
    txn.send_to_mailbox(MailboxMessage {
        recipient: recipient.clone(),
        // A device always accepts its own messages, and no other device can cancel them.
        sender: recipient.clone(),
        message_id: message_id.expect("hex digits are a valid message id"),
        priority: Priority::Normal,
        ttl,
        content: metadata.prepend_to(Bytes::new()).0,
    });
}
