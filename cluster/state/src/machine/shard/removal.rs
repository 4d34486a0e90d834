//! Removes messages from mailboxes when they are acknowledged, expire or are canceled.

use std::collections::BTreeMap;

use heliograph_storage::{self as storage, BlobId};

use super::ShardStateMachine;
use crate::{
    machine::{
        BlobOwner, CommandOutcome, Effect, MergedRows, ReceiptCommand, RemovalReason,
        apply_context::ApplyContext,
        entities::{self, RoutedMessage},
        mailbox::{cache::RemovedMessage, contacts},
        queries,
        rows::{self, MessageRow, layout},
    },
    model::{DeviceId, MailboxKey, MessageId, Priority},
};

impl ShardStateMachine {
    /// Applies `Command::Acknowledge`, or `Command::Retain` if `retention_ms` is given.
    pub(super) fn acknowledge(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        mailbox: &MailboxKey,
        items: &[(Priority, u64)],
        retention_ms: Option<u64>,
    ) -> Result<CommandOutcome, storage::Error> {
        let reason = RemovalReason::Acknowledged;
        let mut removed = Vec::with_capacity(items.len());
        for &position in items {
            let is_removed = match retention_ms {
                Some(retention_ms) => self.retain(ctx, mailbox, position, retention_ms)?,
                None => self.remove(ctx, mailbox, position, reason)?.is_some(),
            };
            if is_removed {
                removed.push(position);
            }
            ctx.mailboxes.prune_gaps(ctx.rows, mailbox, position)?;
        }
        let count = u32::try_from(removed.len()).unwrap_or(u32::MAX);
        if count > 0 {
            // Retained messages are still stored, but report them to the delivery tasks as
            // acknowledged. This prevents them from being pushed to any connection again.
            ctx.emit(|| Effect::Removed { mailbox: *mailbox, items: removed, reason });
        }
        Ok(CommandOutcome::Acknowledged { count })
    }

    pub(super) fn expire(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        limit: u32,
    ) -> Result<CommandOutcome, storage::Error> {
        ctx.mailboxes.flush_messages(ctx.rows);
        let due = self.expired_entries(ctx.rows, self.time_ms, limit as usize + 1)?;
        // No later command adds an entry below this floor.
        let next = due.get(limit as usize).map(|(key, _)| layout::parse_expiry(key));
        let next = next.map(|entry| entry.ok_or(rows::corruption("expiry key"))).transpose()?;
        self.expiry_floor_ms = next.map_or(self.time_ms, |(expires_ms, ..)| expires_ms);
        let mut expired: BTreeMap<MailboxKey, Vec<(Priority, u64)>> = BTreeMap::new();
        let mut count = 0;
        for (key, _) in due.iter().take(limit as usize) {
            let (_, mailbox, priority, seq) =
                layout::parse_expiry(key).ok_or(rows::corruption("expiry key"))?;
            if !self.ownership.owns(mailbox.slot()) {
                // After a split, the message expires only in the shard that owns its mailbox.
                ctx.rows.delete(key);
                continue;
            }
            count += 1;
            let position = (priority, seq);
            let reason = self.remove(ctx, &mailbox, position, RemovalReason::Expired)?;
            let reason = reason.ok_or(rows::corruption(
                "the index of expiry times refers to a message that does not exist",
            ))?;
            if reason == RemovalReason::Acknowledged {
                ctx.emit(|| Effect::Removed { mailbox, items: vec![position], reason });
                continue;
            }
            let gap = (position, RemovalReason::Expired);
            ctx.mailboxes.add_gap(ctx.rows, &mailbox, gap, self.config.max_gaps)?;
            expired.entry(mailbox).or_default().push(position);
        }
        let reason = RemovalReason::Expired;
        for (mailbox, items) in expired {
            ctx.emit(|| Effect::Removed { mailbox, items, reason });
        }
        let has_more_timers = self.process_due(ctx, limit as usize)?;
        let has_more = next.is_some() || has_more_timers;
        Ok(CommandOutcome::Expired { count, has_more })
    }

    pub(super) fn cancel(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        mailbox: &MailboxKey,
        position: (Priority, u64),
        (sender, message_id): (&DeviceId, &MessageId),
    ) -> Result<CommandOutcome, storage::Error> {
        let merged = MergedRows::new(&*ctx.rows, &ctx.mailboxes);
        let stored = queries::message_value(&merged, mailbox, position)?;
        let names =
            stored.map(|(value, _)| rows::decode::<MessageRow<'_>>(&value)?.sender_and_id());
        if names.transpose()?.is_none_or(|names| names.0 != *sender || names.1 != *message_id) {
            return Ok(CommandOutcome::Cancelled(false));
        }
        let reason = RemovalReason::Cancelled;
        self.remove(ctx, mailbox, position, reason)?;
        ctx.mailboxes.add_gap(ctx.rows, mailbox, (position, reason), self.config.max_gaps)?;
        ctx.emit(|| Effect::Removed { mailbox: *mailbox, items: vec![position], reason });
        Ok(CommandOutcome::Cancelled(true))
    }

    /// Sends a receipt for a removed message, if its sender requested one.
    fn send_receipt(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        mailbox: &MailboxKey,
        position: (Priority, u64),
        reason: RemovalReason,
    ) -> Result<(), storage::Error> {
        let row = &mut ctx.mailboxes.get_mut(ctx.rows, mailbox)?.row;
        let Some(senders) = row.senders.as_mut().filter(|senders| senders.pending_receipts > 0)
        else {
            return Ok(());
        };
        let Some(value) = ctx.rows.take(&layout::receipt(mailbox, position))? else {
            return Ok(());
        };
        senders.pending_receipts -= 1;
        let (sender_fingerprint, ReceiptCommand { shard, mut message, expired_content }) =
            rows::decode(&value)?;
        if !contacts::sender_access(ctx.rows, mailbox, Some(senders), sender_fingerprint)?
            .is_accepted
        {
            // The recipient no longer accepts messages from this sender, so do not send a delivery
            // receipt to the sender.
            return Ok(());
        }
        match reason {
            RemovalReason::Acknowledged => {}
            RemovalReason::Expired => message.content = expired_content,
            RemovalReason::Cancelled => return Ok(()),
        }
        let routed =
            entities::route(ctx.rows, &mut self.ledger, shard, &RoutedMessage::Mailbox(message))?;
        self.enqueue_internal(ctx, &routed.mailbox_messages)?;
        if routed.needs_dispatch {
            ctx.emit(|| Effect::EntityMessagesPending);
        }
        Ok(())
    }

    /// Removes a pending message from the cache or the rows, and updates the statistics. Returns
    /// `None` if the message is not pending.
    pub(super) fn remove_pending(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        mailbox: &MailboxKey,
        position: (Priority, u64),
        reason: RemovalReason,
    ) -> Result<Option<RemovedMessage>, storage::Error> {
        let removed = ctx.mailboxes.remove_message(ctx.rows, mailbox, position)?;
        if let Some(removed) = &removed {
            self.backlog.on_removed((*mailbox, position), removed.bytes);
            if let Some(pending) = removed.pending {
                self.ledger.remove_pending(ctx.rows, 1, pending)?;
            }
            match reason {
                RemovalReason::Acknowledged => self.counts.acknowledged += 1,
                RemovalReason::Expired => self.counts.expired += 1,
                RemovalReason::Cancelled => {}
            }
        }
        Ok(removed)
    }

    /// Removes a message from a mailbox. Returns the removal reason that was recorded, or `None` if
    /// there is no such message.
    ///
    /// The recorded reason differs from `reason` in one case. If a message expires after a
    /// WebSocket Pong has confirmed it, the message is recorded as acknowledged, because the Pong
    /// then counts as the final confirmation.
    pub(super) fn remove(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        mailbox: &MailboxKey,
        position: (Priority, u64),
        reason: RemovalReason,
    ) -> Result<Option<RemovalReason>, storage::Error> {
        let (removed, reason) = match self.remove_pending(ctx, mailbox, position, reason)? {
            Some(removed) => (removed, reason),
            None => match self.take_retained(ctx, mailbox, position)? {
                Some(removed) if reason == RemovalReason::Expired => {
                    (removed, RemovalReason::Acknowledged)
                }
                Some(removed) => (removed, reason),
                None => return Ok(None),
            },
        };
        if let Some(blob) = &removed.blob {
            let released = (BlobId(blob.id), blob.chunk_count());
            let owner = BlobOwner::Message(*mailbox, position.0, position.1);
            self.blobs.release(ctx.rows, self.time_ms, released, &owner)?;
        }
        self.ledger.refund(ctx.rows, removed.charge)?;
        self.dedup.set_status((removed.fingerprint, removed.dedup_location), position, reason);
        self.send_receipt(ctx, mailbox, position, reason)?;
        Ok(Some(reason))
    }
}
