//! Retained messages: messages that only an early WebSocket Pong has confirmed.
//!
//! WebSocket libraries send Pongs automatically, often before the application listens. Such a Pong
//! therefore moves a message to a separate key range instead of deleting it. Subscriptions and
//! quotas do not see that range, but REST reads and acknowledgements do. The message keeps its
//! blob, its receipt and its entries in the id and expiry indexes.

use heliograph_storage::{self as storage, RowsRead, RowsWrite};

use super::ShardMachine;
use crate::{
    machine::{
        Effect, Outcome, Removal, layout,
        mailboxes::Taken,
        rows::{self, KEY_ONLY, MessageRow},
        target::Target,
    },
    model::{MailboxKey, Priority},
};

impl ShardMachine {
    /// Applies `Command::Retain`. Messages that are not pending are ignored.
    pub(super) fn retain<R: RowsWrite + ?Sized>(
        &mut self,
        target: &mut Target<'_, R>,
        mailbox: &MailboxKey,
        items: &[(Priority, u64)],
        retention_ms: u64,
    ) -> Result<Outcome, storage::Error> {
        let until_ms = self.time_ms.saturating_add(retention_ms);
        let mut retained = Vec::with_capacity(items.len());
        for &place in items {
            if self.retain_one(target, mailbox, place, until_ms)? {
                retained.push(place);
            }
            target.mailboxes.forget_gaps(target.rows, mailbox, place)?;
        }
        let count = u32::try_from(retained.len()).unwrap_or(u32::MAX);
        if count > 0 {
            // For subscriptions, a retained message is the same as an acknowledged one.
            let reason = Removal::Acknowledged;
            target.tell(|| Effect::Removed { mailbox: *mailbox, items: retained, reason });
        }
        Ok(Outcome::Acknowledged { count })
    }

    /// Moves one message to the retained range. Returns `false` if it is not pending.
    fn retain_one<R: RowsWrite + ?Sized>(
        &mut self,
        target: &mut Target<'_, R>,
        mailbox: &MailboxKey,
        place: (Priority, u64),
        until_ms: u64,
    ) -> Result<bool, storage::Error> {
        let (priority, seq) = place;
        let value = match target.mailboxes.get(target.rows, mailbox)?.fresh.get(place) {
            Some(unflushed) => Some(unflushed.value.clone()),
            None => target.rows.get(&layout::message(mailbox, priority, seq))?,
        };
        let Some(value) = value else { return Ok(false) };
        let taken = target.mailboxes.take(target.rows, mailbox, place)?;
        let share = taken.and_then(|taken| taken.share);

        let mut row: MessageRow<'_> = rows::decode(&value)?;
        row.expires_ms = row.expires_ms.min(until_ms);
        let retained = rows::encode(&row, value.len());
        let bytes = row.bytes(&retained) as u64;
        target.rows.put(&layout::retained(mailbox, place), retained);
        target.rows.put(&layout::expiry(row.expires_ms, mailbox, priority, seq), KEY_ONLY);
        target.rows.put(&layout::id(mailbox, row.fingerprint, place), KEY_ONLY);

        let usage = &mut target.mailboxes.get(target.rows, mailbox)?.row.retained;
        usage.count += 1;
        usage.bytes += bytes;
        if let Some(share) = share {
            self.tallies.remove(target.rows, share)?;
            if share.is_newcomer {
                usage.new_device_bytes += bytes;
                self.tallies.grow_newcomers(bytes.cast_signed());
            }
        }
        Ok(true)
    }

    /// Deletes the rows of a retained message. Returns `None` if there is no such message.
    pub(super) fn take_retained<R: RowsWrite + ?Sized>(
        &mut self,
        target: &mut Target<'_, R>,
        mailbox: &MailboxKey,
        place: (Priority, u64),
    ) -> Result<Option<Taken>, storage::Error> {
        let usage = &mut target.mailboxes.get(target.rows, mailbox)?.row.retained;
        if usage.count == 0 {
            return Ok(None);
        }
        let Some(value) = target.rows.take(&layout::retained(mailbox, place))? else {
            return Ok(None);
        };
        let row: MessageRow<'_> = rows::decode(&value)?;
        target.rows.delete(&layout::expiry(row.expires_ms, mailbox, place.0, place.1));
        target.rows.delete(&layout::id(mailbox, row.fingerprint, place));
        usage.count -= 1;
        usage.bytes -= row.bytes(&value) as u64;
        let released = usage.new_device_bytes.saturating_sub(usage.bytes);
        usage.new_device_bytes -= released;
        self.tallies.grow_newcomers(-released.cast_signed());
        let blob = row.blob.map(Box::new);
        Ok(Some(Taken { fingerprint: row.fingerprint, location: None, blob, share: None }))
    }

    /// Evicts retained messages until each mailbox in the eviction queue is within its limits.
    ///
    /// An eviction can send a receipt, which can cause an eviction in another mailbox. The queue
    /// keeps such a chain from becoming a recursion.
    pub(super) fn evict_retained<R: RowsWrite + ?Sized>(
        &mut self,
        target: &mut Target<'_, R>,
    ) -> Result<(), storage::Error> {
        let reason = Removal::Acknowledged;
        while let Some((mailbox, room)) = self.eviction_queue.pop() {
            let mut items = Vec::new();
            loop {
                let row = &target.mailboxes.get(target.rows, &mailbox)?.row;
                let fits = row.pending() + row.retained.count <= room.messages
                    && row.bytes + row.retained.bytes <= room.bytes;
                if fits || !row.has_retained() {
                    break;
                }
                let place = next_to_evict(target.rows, &mailbox)?;
                self.remove(target, &mailbox, place, reason)?
                    .ok_or(rows::damage("retained message key"))?;
                items.push(place);
            }
            if !items.is_empty() {
                target.tell(|| Effect::Removed { mailbox, items, reason });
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
            return layout::message_place(key).ok_or(rows::damage("retained message key"));
        }
    }
    Err(rows::damage("retained count without a message"))
}

#[cfg(test)]
#[path = "retention_test.rs"]
mod tests;
