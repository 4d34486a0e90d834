//! Retained messages: messages that only an early WebSocket Pong has confirmed.
//!
//! WebSocket libraries send Pongs automatically, often before the application listens. Such a Pong
//! therefore moves a message to a separate key range instead of deleting it. Subscriptions and
//! quotas do not see that range, but REST reads and acknowledgements do. The message keeps its
//! blob, its receipt and its entries in the id and expiry indexes.

use heliograph_storage::{self as storage, RowsRead, RowsWrite};

use super::ShardStateMachine;
use crate::{
    machine::{
        Effect, Outcome, RemovalReason, layout,
        mailboxes::RemovedMessage,
        rows::{self, KEY_ONLY, MessageRow},
        target::ApplyContext,
    },
    model::{MailboxKey, Priority},
};

impl ShardStateMachine {
    /// Applies `Command::Retain`. Messages that are not pending are ignored.
    pub(super) fn retain<R: RowsWrite + ?Sized>(
        &mut self,
        ctx: &mut ApplyContext<'_, R>,
        mailbox: &MailboxKey,
        items: &[(Priority, u64)],
        retention_ms: u64,
    ) -> Result<Outcome, storage::Error> {
        let until_ms = self.time_ms.saturating_add(retention_ms);
        let mut retained = Vec::with_capacity(items.len());
        for &position in items {
            if self.retain_one(ctx, mailbox, position, until_ms)? {
                retained.push(position);
            }
            ctx.mailboxes.prune_gaps(ctx.rows, mailbox, position)?;
        }
        let count = u32::try_from(retained.len()).unwrap_or(u32::MAX);
        if count > 0 {
            // For subscriptions, a retained message is the same as an acknowledged one.
            let reason = RemovalReason::Acknowledged;
            ctx.emit(|| Effect::Removed { mailbox: *mailbox, items: retained, reason });
        }
        Ok(Outcome::Acknowledged { count })
    }

    /// Moves one message to the retained range. Returns `false` if it is not pending.
    fn retain_one<R: RowsWrite + ?Sized>(
        &mut self,
        ctx: &mut ApplyContext<'_, R>,
        mailbox: &MailboxKey,
        position: (Priority, u64),
        until_ms: u64,
    ) -> Result<bool, storage::Error> {
        let (priority, seq) = position;
        let value = match ctx.mailboxes.get_mut(ctx.rows, mailbox)?.unflushed.get(position) {
            Some(unflushed) => Some(unflushed.value.clone()),
            None => ctx.rows.get(&layout::message(mailbox, priority, seq))?,
        };
        let Some(value) = value else { return Ok(false) };
        let removed = ctx.mailboxes.remove_message(ctx.rows, mailbox, position)?;
        let charge = removed.and_then(|removed| removed.charge);

        let mut row: MessageRow<'_> = rows::decode(&value)?;
        row.expires_ms = row.expires_ms.min(until_ms);
        let retained = rows::encode(&row, value.len());
        let bytes = row.bytes(&retained) as u64;
        ctx.rows.put(&layout::retained(mailbox, position), retained);
        ctx.rows.put(&layout::expiry(row.expires_ms, mailbox, priority, seq), KEY_ONLY);
        ctx.rows.put(&layout::id_index(mailbox, row.fingerprint, position), KEY_ONLY);

        let usage = &mut ctx.mailboxes.get_mut(ctx.rows, mailbox)?.row.retained;
        usage.count += 1;
        usage.bytes += bytes;
        if let Some(charge) = charge {
            self.sender_usage.remove(ctx.rows, charge)?;
            if charge.is_new_device {
                usage.new_device_bytes += bytes;
                self.sender_usage.adjust_new_device_bytes(bytes.cast_signed());
            }
        }
        Ok(true)
    }

    /// Deletes the rows of a retained message. Returns `None` if there is no such message.
    pub(super) fn take_retained<R: RowsWrite + ?Sized>(
        &mut self,
        ctx: &mut ApplyContext<'_, R>,
        mailbox: &MailboxKey,
        position: (Priority, u64),
    ) -> Result<Option<RemovedMessage>, storage::Error> {
        let usage = &mut ctx.mailboxes.get_mut(ctx.rows, mailbox)?.row.retained;
        if usage.count == 0 {
            return Ok(None);
        }
        let Some(value) = ctx.rows.take(&layout::retained(mailbox, position))? else {
            return Ok(None);
        };
        let row: MessageRow<'_> = rows::decode(&value)?;
        ctx.rows.delete(&layout::expiry(row.expires_ms, mailbox, position.0, position.1));
        ctx.rows.delete(&layout::id_index(mailbox, row.fingerprint, position));
        usage.count -= 1;
        usage.bytes -= row.bytes(&value) as u64;
        let released = usage.new_device_bytes.saturating_sub(usage.bytes);
        usage.new_device_bytes -= released;
        self.sender_usage.adjust_new_device_bytes(-released.cast_signed());
        let blob = row.blob.map(Box::new);
        Ok(Some(RemovedMessage {
            fingerprint: row.fingerprint,
            dedup_location: None,
            blob,
            charge: None,
        }))
    }

    /// Evicts retained messages until each mailbox in the eviction queue is within its limits.
    ///
    /// An eviction can send a receipt, which can cause an eviction in another mailbox. The queue
    /// keeps such a chain from becoming a recursion.
    pub(super) fn evict_retained<R: RowsWrite + ?Sized>(
        &mut self,
        ctx: &mut ApplyContext<'_, R>,
    ) -> Result<(), storage::Error> {
        let reason = RemovalReason::Acknowledged;
        while let Some((mailbox, quota)) = self.eviction_queue.pop() {
            let mut items = Vec::new();
            loop {
                let row = &ctx.mailboxes.get_mut(ctx.rows, &mailbox)?.row;
                let fits = row.pending_count() + row.retained.count <= quota.max_messages
                    && row.bytes + row.retained.bytes <= quota.max_bytes;
                if fits || !row.has_retained() {
                    break;
                }
                let position = next_to_evict(ctx.rows, &mailbox)?;
                self.remove(ctx, &mailbox, position, reason)?
                    .ok_or(rows::corruption("retained message key"))?;
                items.push(position);
            }
            if !items.is_empty() {
                ctx.emit(|| Effect::Removed { mailbox, items, reason });
            }
        }
        Ok(())
    }
}

/// Returns the oldest retained message of the lowest priority that has one.
fn next_to_evict(
    source: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
) -> Result<(Priority, u64), storage::Error> {
    for priority in Priority::ALL.into_iter().rev() {
        let from = layout::retained(mailbox, (priority, 0));
        let found = source.scan(&from, &layout::retained_end(mailbox, priority), 1)?;
        if let Some((key, _)) = found.first() {
            return layout::parse_message_position(key)
                .ok_or(rows::corruption("retained message key"));
        }
    }
    Err(rows::corruption("retained count without a message"))
}

#[cfg(test)]
#[path = "retention_test.rs"]
mod tests;
