//! Copies incoming messages to the mailboxes of linked devices.

use heliograph_storage::{self as storage, BlobId, RowsRead, RowsWrite};

use super::ShardStateMachine;
use crate::{
    machine::{
        Effect, Enqueue, LinkRow, LinkedCopy, MessageOrigin, Outcome, RoutedMessage, SendOrder,
        apply_context::ApplyContext,
        blobs::{BlobTracker, is_referenced},
        devices::links::read_links,
        entities,
        mailbox::{
            contacts,
            dedup::{DedupMatch, DedupStatus},
        },
        rows::layout,
    },
    model::{MAX_INLINE_CONTENT_BYTES, Priority, UploadedBlob},
};

/// Number of bytes by which a copy for a linked device may exceed the normal limit on message
/// content. This leaves room for the prefix that is put in front of the content of each copy. The
/// prefix of the MOSA protocol frontend is 145 bytes long.
const MAX_CONTENT_PREFIX_BYTES: usize = 256;

impl ShardStateMachine {
    /// Sends copies of a message to the devices that are linked with its recipient.
    pub(super) fn send_copies<R: RowsWrite + ?Sized>(
        &mut self,
        ctx: &mut ApplyContext<'_, R>,
        enqueue: &Enqueue,
    ) -> Result<(), storage::Error> {
        let links = read_links(ctx.rows, &enqueue.mailbox)?;
        if links.is_empty() {
            // The device no longer has links to other devices, because they were removed or the
            // device was reset. Clear the mailbox's outdated `has_links` flag.
            let row = &mut ctx.mailboxes.get_mut(ctx.rows, &enqueue.mailbox)?.row;
            if let Some(senders) = &mut row.senders {
                senders.has_links = false;
            }
        }
        // Send a copy to each linked device, except to the device that sent the message.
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

    /// Stores copies of messages in the mailboxes of linked devices. A copy is dropped if the
    /// receiving device has not stored the same link id.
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

/// How a message reaches a mailbox: directly from its sender, or as a copy of a message for a
/// linked device.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EnqueuePath {
    Direct,
    /// The message is a copy from a linked device's mailbox.
    LinkedCopy,
}

impl EnqueuePath {
    /// Decides how to handle a message whose id another sender may already have used in the same
    /// mailbox.
    ///
    /// Returns whether the id needs a suffix to be unique. Also returns the pending messages with
    /// the same id, which older releases require to be removed before they deliver this message.
    pub(super) fn resolve_id_collision(
        self,
        enqueue: &Enqueue,
        duplicates: &[DedupMatch],
    ) -> (bool, Vec<(Priority, u64)>) {
        match enqueue.origin {
            // A copy for a linked device needs no further suffix, because `make_copy` has already
            // made its id unique.
            _ if self == Self::LinkedCopy => (false, Vec::new()),
            // Behave like older releases, which do not support suffixes on message ids: list the
            // pending messages that have the same id.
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

    /// Returns the maximum size of inline message content, in bytes.
    pub(super) fn max_content_bytes(self) -> usize {
        match self {
            Self::Direct => MAX_INLINE_CONTENT_BYTES,
            Self::LinkedCopy => MAX_INLINE_CONTENT_BYTES + MAX_CONTENT_PREFIX_BYTES,
        }
    }

    /// Returns `true` if the message may reference the uploaded blob that holds its content. A copy
    /// for a linked device may also reference a blob that the original message in the same shard
    /// already uses.
    pub(super) fn can_acquire_blob(
        self,
        rows: &(impl RowsRead + ?Sized),
        (blobs, time_ms): (&BlobTracker, u64),
        uploaded: &UploadedBlob,
    ) -> Result<bool, storage::Error> {
        let is_shared = self == Self::LinkedCopy && is_referenced(rows, BlobId(uploaded.blob.id))?;
        Ok(is_shared || blobs.can_acquire(rows, time_ms, uploaded)?)
    }

    /// Decides whether to reject a message from a sender that the mailbox's contact settings do not
    /// accept. Returns `false` for the exceptions: delivery receipts, and copies for a linked
    /// device that has not blocked the sender.
    pub(super) fn rejects_unaccepted_sender(
        self,
        rows: &(impl RowsRead + ?Sized),
        enqueue: &Enqueue,
    ) -> Result<bool, storage::Error> {
        match self {
            Self::Direct => Ok(enqueue.origin != MessageOrigin::Receipt),
            // The original recipient has accepted the message. Reject the copy only if the linked
            // device has explicitly blocked the sender.
            Self::LinkedCopy => {
                contacts::is_blocked(rows, &enqueue.mailbox, enqueue.sender_fingerprint)
            }
        }
    }
}

/// Builds the copy of a message for a linked device. The link's `content_prefix` is always stored
/// in the message's row, even if the rest of the content is stored separately in a blob.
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
        // Add a suffix to make the copy's message id unique. The sender does not know about the
        // copy, and may use the same id in another message to the linked device.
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
