//! Copies incoming messages to the mailboxes of linked devices.

use heliograph_storage::{self as storage, BlobId, RowsRead, RowsWrite};

use super::ShardStateMachine;
use crate::{
    machine::{
        CommandOutcome, Effect, Enqueue, LinkRow, LinkedCopy, MessageOrigin, RoutedMessage,
        SendOrder,
        apply_context::ApplyContext,
        blobs::{BlobTracker, is_referenced},
        devices::links::read_links,
        entities,
        mailbox::{contacts, dedup::DedupMatch},
        rows::layout,
    },
    model::{MAX_INLINE_CONTENT_BYTES, UploadedBlob},
};

/// Number of extra content bytes that are allowed when a message is copied to a linked device. They
/// are needed because each copy gets a prefix in front of its content. For example, the MOSA
/// frontend uses a prefix of 145 bytes.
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
                if matches!(outcome, CommandOutcome::MailboxFull | CommandOutcome::TooLarge) {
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
    /// The message is a copy of a message that was sent to a linked device.
    LinkedCopy,
}

impl EnqueuePath {
    /// Returns `true` if a message's id needs a suffix to be unique in its mailbox.
    pub(super) fn needs_id_suffix(self, enqueue: &Enqueue, duplicates: &[DedupMatch]) -> bool {
        // `make_copy` has already made the id of a copy unique.
        self == Self::Direct
            && (!duplicates.is_empty() || enqueue.message_id.without_suffix().is_some())
    }

    /// Returns the maximum size of inline message content, in bytes.
    pub(super) fn max_content_bytes(self) -> usize {
        match self {
            Self::Direct => MAX_INLINE_CONTENT_BYTES,
            Self::LinkedCopy => MAX_INLINE_CONTENT_BYTES + MAX_CONTENT_PREFIX_BYTES,
        }
    }

    /// Returns `true` if the message may use the uploaded blob that holds its content.
    ///
    /// A blob normally belongs to only one message. The exception is a copy for a linked device,
    /// which may share the blob of the original message in the same shard.
    pub(super) fn can_acquire_blob(
        self,
        rows: &(impl RowsRead + ?Sized),
        (blobs, time_ms): (&BlobTracker, u64),
        uploaded: &UploadedBlob,
    ) -> Result<bool, storage::Error> {
        let is_shared = self == Self::LinkedCopy && is_referenced(rows, BlobId(uploaded.blob.id))?;
        Ok(is_shared || blobs.can_acquire(rows, time_ms, uploaded)?)
    }

    /// Returns `true` if a message must be rejected. Call this only if the mailbox's contact
    /// settings do not accept the sender. Two kinds of messages are allowed anyway:
    ///
    /// - Delivery receipts.
    /// - Copies for a linked device, unless that device has blocked the sender.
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

/// Builds the copy of a message for a linked device. The copy's content starts with the link's
/// `content_prefix`. This prefix is always stored in the message's row, even if the rest of the
/// content is in a blob.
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
        payer: enqueue.payer,
    };
    LinkedCopy { link_id: link.id, message }
}
