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

/// Extra bytes allowed in a copied message's row for the link's content prefix. The MOSA frontend
/// needs 145 bytes.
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
            // The links were removed or the device was reset, so clear the stale `has_links` flag.
            let row = &mut ctx.mailboxes.get_mut(ctx.rows, &enqueue.mailbox)?.row;
            if let Some(senders) = &mut row.senders {
                senders.has_links = false;
            }
        }
        // The device that sent the message does not need a copy.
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

    /// Stores message copies in linked devices' mailboxes. A copy is dropped if its recipient does
    /// not have the link.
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

/// The route by which a message reaches a mailbox.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EnqueuePath {
    Direct,
    /// The message is a copy from a linked device's mailbox.
    LinkedCopy,
}

impl EnqueuePath {
    /// Returns whether the message id needs a suffix to be unique, and the pending messages that
    /// must be removed before this message is delivered.
    pub(super) fn resolve_id_collision(
        self,
        enqueue: &Enqueue,
        duplicates: &[DedupMatch],
    ) -> (bool, Vec<(Priority, u64)>) {
        match enqueue.origin {
            // The id of a linked copy already has a suffix.
            _ if self == Self::LinkedCopy => (false, Vec::new()),
            // Match the behavior of releases that do not support message id suffixes.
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

    /// Returns `true` if the message may reference the blob. A copy within the same shard shares
    /// the original's blob.
    pub(super) fn can_acquire_blob(
        self,
        rows: &(impl RowsRead + ?Sized),
        (blobs, time_ms): (&BlobTracker, u64),
        uploaded: &UploadedBlob,
    ) -> Result<bool, storage::Error> {
        let is_shared = self == Self::LinkedCopy && is_referenced(rows, BlobId(uploaded.blob.id))?;
        Ok(is_shared || blobs.can_acquire(rows, time_ms, uploaded)?)
    }

    /// Returns `true` if the message must be rejected, given that the mailbox's contact settings do
    /// not accept its sender.
    pub(super) fn rejects_unaccepted_sender(
        self,
        rows: &(impl RowsRead + ?Sized),
        enqueue: &Enqueue,
    ) -> Result<bool, storage::Error> {
        match self {
            Self::Direct => Ok(enqueue.origin != MessageOrigin::Receipt),
            // The original recipient accepted the message, so only an explicit block rejects the
            // copy.
            Self::LinkedCopy => {
                contacts::is_blocked(rows, &enqueue.mailbox, enqueue.sender_fingerprint)
            }
        }
    }
}

/// Builds the copy of a message for a linked device. The link's prefix is stored inline, even if
/// the content is in a blob.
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
        // The sender is unaware of the copy and may use the same id for the linked device, so add a
        // suffix.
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
