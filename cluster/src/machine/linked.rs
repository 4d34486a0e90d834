//! Devices of one person get copies of each other's messages.
//!
//! A link is a number in the rows of two devices. Whoever's row has it has copies sent to the other's mailbox, by the
//! way that all messages between shards take; a copy is taken in only where the row of that mailbox's device has the
//! number, too. So a link needs the consent of both, and whatever ends one of the devices ends it.

use bytes::Bytes;
use heliograph_storage::{self as storage, BlobId, RowsRead, RowsWrite};
use serde::{Deserialize, Serialize};

use super::{
    Effect, Enqueue, MessageOrigin, Outcome, RoutedMessage, SendOrder, ShardStateMachine,
    blobs::{BlobTracker, is_referenced},
    dedup::{DedupMatch, DedupStatus},
    devices, entities, layout,
    rows::OwnershipProof,
    senders,
    target::ApplyContext,
};
use crate::model::{
    DeviceId, MAX_INLINE_CONTENT_BYTES, MailboxKey, Priority, ShardId, UploadedBlob,
};

/// Links of a device: more than anybody has phones, and each message costs a copy for each.
pub const MAX_LINKS: usize = 8;

/// What may stand before the content of a copy, beside what a row has room for: the MOSA gateway needs 145 bytes.
const MAX_CONTENT_PREFIX_BYTES: usize = 256;

/// A device's side of a link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkRow {
    /// The number that both sides have. Random.
    pub id: u64,
    /// The other device.
    pub device: DeviceId,
    /// Its mailbox.
    pub mailbox: MailboxKey,
    /// The shard of that; `None` where both are in one.
    pub shard: Option<ShardId>,
    /// What stands before the content of each copy that the other one gets.
    pub content_prefix: Bytes,
    /// What the other one told this one when they were linked. Opaque.
    pub peer_data: Bytes,
}

/// See [`super::Command::Link`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkCommand {
    /// The device has one more link, or another one to the same device.
    Add {
        /// The device's mailbox.
        mailbox: MailboxKey,
        /// Its public key, which it has proven.
        #[serde(with = "serde_bytes")]
        public_key: [u8; 32],
        /// The link.
        link: LinkRow,
    },
    /// The device has this link no more (idempotent).
    Remove {
        /// The device's mailbox.
        mailbox: MailboxKey,
        /// The link's number.
        id: u64,
    },
}

impl LinkCommand {
    /// The mailbox of the device whose side it is.
    pub fn mailbox(&self) -> MailboxKey {
        match self {
            Self::Add { mailbox, .. } | Self::Remove { mailbox, .. } => *mailbox,
        }
    }
}

/// A copy of a message on its way to a linked device.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LinkedCopy {
    /// The link's number.
    pub link_id: u64,
    /// What is to be stored there.
    pub message: Enqueue,
}

/// See `Command::Link`.
pub(super) fn apply<R: RowsWrite + ?Sized>(
    ctx: &mut ApplyContext<'_, R>,
    command: &LinkCommand,
) -> Result<Outcome, storage::Error> {
    let Some(mut device) = devices::read(ctx.rows, &command.mailbox())? else {
        return Ok(match command {
            LinkCommand::Add { .. } => Outcome::DeviceTaken,
            LinkCommand::Remove { .. } => Outcome::LinkUpdated,
        });
    };
    match command {
        LinkCommand::Add { .. } if device.ownership == OwnershipProof::Banned => {
            return Ok(Outcome::Banned);
        }
        LinkCommand::Add { public_key, .. } if device.public_key != *public_key => {
            return Ok(Outcome::DeviceTaken);
        }
        LinkCommand::Add { mailbox, link, .. } => {
            device.links.retain(|existing| existing.device != link.device);
            if device.links.len() >= MAX_LINKS {
                return Ok(Outcome::TooManyLinks);
            }
            device.links.push(link.clone());
            let mailbox = ctx.mailboxes.get_mut(ctx.rows, mailbox)?;
            mailbox.row.senders.get_or_insert_default().has_links = true;
        }
        // The mailbox learns with its next message that there are none.
        LinkCommand::Remove { id, .. } => device.links.retain(|existing| existing.id != *id),
    }
    devices::write(ctx.rows, &command.mailbox(), &device);
    Ok(Outcome::LinkUpdated)
}

/// The links of a mailbox's device.
pub(super) fn read_links(
    source: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
) -> Result<Vec<LinkRow>, storage::Error> {
    Ok(devices::read(source, mailbox)?.map_or_else(Vec::new, |device| device.links))
}

impl ShardStateMachine {
    /// Sends copies of a message to the devices that are linked with its recipient.
    pub(super) fn send_copies<R: RowsWrite + ?Sized>(
        &mut self,
        ctx: &mut ApplyContext<'_, R>,
        enqueue: &Enqueue,
    ) -> Result<(), storage::Error> {
        let links = read_links(ctx.rows, &enqueue.mailbox)?;
        if links.is_empty() {
            // They ended with the device, or were taken away.
            let row = &mut ctx.mailboxes.get_mut(ctx.rows, &enqueue.mailbox)?.row;
            if let Some(senders) = &mut row.senders {
                senders.has_links = false;
            }
        }
        // Who sent it has it.
        for link in links.iter().filter(|link| link.device != enqueue.sender) {
            let copy = RoutedMessage::LinkedCopy(make_copy(enqueue, link).into());
            let routed = entities::route(ctx.rows, link.shard, &copy)?;
            self.enqueue_copies(ctx, &routed.copies)?;
            if routed.needs_dispatch {
                ctx.emit(|| Effect::EntityMessagesPending);
            }
        }
        Ok(())
    }

    /// Takes copies in for devices that agreed to them.
    pub(super) fn enqueue_copies<R: RowsWrite + ?Sized>(
        &mut self,
        ctx: &mut ApplyContext<'_, R>,
        copies: &[LinkedCopy],
    ) -> Result<(), storage::Error> {
        for LinkedCopy { link_id, message } in copies {
            if read_links(ctx.rows, &message.mailbox)?.iter().any(|other| other.id == *link_id) {
                let quota = self.mailbox_quota(&message.mailbox);
                let outcome = self.enqueue(ctx, message, &quota, EnqueuePath::LinkedCopy)?;
                if matches!(outcome, Outcome::MailboxFull | Outcome::TooLarge) {
                    entities::count_rejected(ctx.rows)?;
                }
            }
        }
        Ok(())
    }
}

/// How a message comes to a mailbox.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EnqueuePath {
    Direct,
    /// From that of a linked device.
    LinkedCopy,
}

impl EnqueuePath {
    /// Whether its id is to be shown with a mark, and which messages hold it back.
    pub(super) fn resolve_id_collision(
        self,
        enqueue: &Enqueue,
        duplicates: &[DedupMatch],
    ) -> (bool, Vec<(Priority, u64)>) {
        match enqueue.origin {
            // It has one.
            _ if self == Self::LinkedCopy => (false, Vec::new()),
            // As a release does that knows no marks.
            MessageOrigin::Unspecified => {
                let pending = duplicates
                    .iter()
                    .filter(|duplicate| duplicate.entry.status == DedupStatus::Pending);
                let positions =
                    pending.map(|duplicate| (duplicate.entry.priority, duplicate.entry.seq));
                (!duplicates.is_empty(), positions.collect())
            }
            _ => (
                !duplicates.is_empty() || enqueue.message_id.without_suffix().is_some(),
                Vec::new(),
            ),
        }
    }

    /// The largest content of a row.
    pub(super) fn max_content_bytes(self) -> usize {
        match self {
            Self::Direct => MAX_INLINE_CONTENT_BYTES,
            Self::LinkedCopy => MAX_INLINE_CONTENT_BYTES + MAX_CONTENT_PREFIX_BYTES,
        }
    }

    /// Whether a message may hold a blob. A copy that stays in the shard holds the same as the message.
    pub(super) fn can_acquire_blob(
        self,
        rows: &(impl RowsRead + ?Sized),
        (blobs, time_ms): (&BlobTracker, u64),
        uploaded: &UploadedBlob,
    ) -> Result<bool, storage::Error> {
        let is_shared = self == Self::LinkedCopy && is_referenced(rows, BlobId(uploaded.blob.id))?;
        Ok(is_shared || blobs.can_acquire(rows, time_ms, uploaded)?)
    }

    /// Whether a message stays out whose sender the mailbox does not accept.
    pub(super) fn rejects_unaccepted_sender(
        self,
        rows: &(impl RowsRead + ?Sized),
        enqueue: &Enqueue,
    ) -> Result<bool, storage::Error> {
        match self {
            Self::Direct => Ok(enqueue.origin != MessageOrigin::Receipt),
            // The device that it was for has taken it.
            Self::LinkedCopy => {
                senders::is_blocked(rows, &enqueue.mailbox, enqueue.sender_fingerprint)
            }
        }
    }
}

/// What the other device gets of a message that this one got. A blob has no preface: that stands in the row.
fn make_copy(enqueue: &Enqueue, link: &LinkRow) -> LinkedCopy {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&enqueue.fingerprint.to_le_bytes());
    hasher.update(&enqueue.sender_fingerprint.to_le_bytes());
    hasher.update(&link.id.to_le_bytes());
    let mut fingerprint = [0; 16];
    fingerprint.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
    let fingerprint = u128::from_le_bytes(fingerprint);
    let message = Enqueue {
        mailbox: link.mailbox,
        sender: enqueue.sender.clone(),
        // Its sender may have sent another one under the same id there, and learns of this one nothing.
        message_id: enqueue.message_id.with_suffix(layout::id_hash(fingerprint)),
        priority: enqueue.priority,
        ttl_ms: enqueue.ttl_ms,
        fingerprint,
        sender_fingerprint: enqueue.sender_fingerprint,
        content_fingerprint: enqueue.content_fingerprint,
        content: [&link.content_prefix[..], &enqueue.content].concat().into(),
        order: SendOrder::default(),
        blob: enqueue.blob.clone(),
        origin: enqueue.origin,
        receipt: None,
    };
    LinkedCopy { link_id: link.id, message }
}

#[cfg(test)]
#[path = "linked_test.rs"]
mod tests;
