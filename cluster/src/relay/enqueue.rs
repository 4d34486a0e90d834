//! Converts a frontend's message to a shard command, and the shard's response to a result.

use heliograph_cluster_api::{Accepted, NewMessage, Receipt, RelayError};

use super::{fingerprint::Fingerprints, wire::RelayResponse};
use crate::{
    ClusterSettings, Topology,
    machine::{self, CommandOutcome, Enqueue, MessageOrigin, SendOrder},
    model::{MailboxKey, MessageId},
};

/// Builds the command that stores a message in its mailbox. The command's `order` and `payer` are
/// left at their defaults. `origin` describes the kind of sender.
pub(crate) fn build_enqueue(
    message: NewMessage,
    origin: MessageOrigin,
    topology: &Topology,
) -> Enqueue {
    let fingerprints = Fingerprints::new(&message, &topology.settings.digest_key);
    let mailbox = topology.key_hasher().mailbox(&message.recipient);
    Enqueue {
        receipt: build_receipt(&message, (mailbox, fingerprints.message), topology),
        mailbox,
        ttl_ms: ttl_ms(&message, &topology.settings),
        sender: message.sender,
        message_id: message.message_id,
        priority: message.priority,
        fingerprint: fingerprints.message,
        sender_fingerprint: fingerprints.sender,
        content_fingerprint: fingerprints.content,
        content: message.content,
        order: SendOrder::default(),
        blob: None,
        origin,
        payer: None,
    }
}

/// Builds the delivery receipt for a message. The receipt is stored with the message, and is sent
/// to the message's sender when the message is acknowledged or expires.
fn build_receipt(
    message: &NewMessage,
    (mailbox, fingerprint): (MailboxKey, u128),
    topology: &Topology,
) -> Option<Box<machine::ReceiptCommand>> {
    let Receipt { acknowledged, expired } = message.receipt.as_deref()?;
    let id = blake3::hash(&fingerprint.to_le_bytes()).to_hex();
    let notification = NewMessage {
        sender: message.recipient.clone(),
        is_new_device: false,
        auto_approves_contacts: false,
        recipient: message.sender.clone(),
        message_id: MessageId::new(&format!("receipt-{}", &id[..32]))
            .expect("a 40-character receipt id is a valid message id"),
        priority: message.priority,
        ttl: None,
        content: acknowledged.clone(),
        metadata_bytes: 0,
        receipt: None,
        network: message.network,
    };
    let notification = build_enqueue(notification, MessageOrigin::Receipt, topology);
    let shard = topology.destination(mailbox.slot(), notification.mailbox.slot());
    Some(Box::new(machine::ReceiptCommand {
        shard,
        message: notification,
        expired_content: expired.clone(),
    }))
}

/// Converts a shard's response to the result of a send.
pub(crate) fn to_send_result(response: RelayResponse) -> Result<Accepted, RelayError> {
    match response {
        RelayResponse::Done(CommandOutcome::Enqueued { seq, accepted_ms, duplicate }) => {
            Ok(Accepted { seq, accepted_ms, duplicate })
        }
        RelayResponse::Done(CommandOutcome::Conflict) => Err(RelayError::MessageConflict),
        RelayResponse::Done(CommandOutcome::MailboxFull) => Err(RelayError::MailboxFull),
        RelayResponse::Done(CommandOutcome::InsufficientStorage) => Err(RelayError::NoSpace),
        RelayResponse::Done(CommandOutcome::SenderQuotaExceeded) => {
            Err(RelayError::SenderQuotaExceeded)
        }
        RelayResponse::Done(CommandOutcome::NetworkQuotaExceeded) => {
            Err(RelayError::NetworkQuotaExceeded)
        }
        RelayResponse::Done(CommandOutcome::TooLarge) => Err(RelayError::TooLarge),
        RelayResponse::Done(CommandOutcome::SenderNotAccepted) => Err(RelayError::NotAccepted),
        _ => Err(RelayError::Unavailable),
    }
}

fn ttl_ms(message: &NewMessage, settings: &ClusterSettings) -> u64 {
    let ttl = message.ttl.unwrap_or(settings.current().default_ttl);
    u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).min(settings.shard_config.max_ttl_ms)
}
