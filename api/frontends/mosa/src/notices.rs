//! Notices: mailbox entries that only the gateway creates, to tell a device that it has work to do.

use bytes::Bytes;
pub(crate) use heliograph_cluster_api::entities::NoticeRules;
use heliograph_cluster_api::{
    entities::{MailboxMessage, Transaction},
    model::{DeviceId, Priority},
};
pub(crate) use heliograph_mosa_wire::messages::Notice;
use heliograph_roster::Key;

use crate::wire::{message::write_json_string, metadata::MessageMetadata};

/// Sends a notice from the device that causes it, as part of a transaction. The notice replaces an
/// equal one of the same priority in the recipient's mailbox.
///
/// A record can state any device id, and an id can get a new owner. If the recipient has a `key`,
/// only a registration with that key gets the notice.
pub(crate) fn send_notice(
    txn: &mut Transaction<'_>,
    (recipient, key): (&DeviceId, Option<Key>),
    (sender, rules): (&DeviceId, NoticeRules),
    (notice, priority): (&Notice, Priority),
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
    let extra_fields = String::from_utf8_lossy(&fields);
    // A notice of low priority must not replace one for which the device is still to be woken.
    let subject = format!("{kind} {} {extra_fields}", priority.name());
    let metadata =
        MessageMetadata { extra_fields, notice: Some(kind), ..MessageMetadata::default() };
    let nonce = u128::from_le_bytes(txn.generate_id()) as u64;
    txn.send_to_mailbox(MailboxMessage {
        recipient: recipient.clone(),
        recipient_key: key.map(|key| key.0),
        sender: sender.clone(),
        rules,
        priority,
        subject,
        nonce,
        content: metadata.prepend_to(Bytes::new()).0,
    });
}
