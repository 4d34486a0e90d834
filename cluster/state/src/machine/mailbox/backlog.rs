//! Tracks the number, size and age of a shard's pending messages, for monitoring.
//!
//! The totals exist only in memory and never affect the result of a command. After the state
//! machine is loaded, [`BacklogTracker::scan_page`] reads each mailbox row once, in small steps
//! between log entries. From then on, each added or removed message updates the totals.
//!
//! No index lists messages by age, so each slot remembers its oldest message. When that message is
//! removed, its time remains as a lower bound. A slot is scanned again only if such a bound is the
//! earliest time in the whole shard.

use std::{collections::BTreeMap, ops::Range};

use heliograph_storage::{self as storage, RowsRead};

use super::{cache::MailboxCache, merged_rows::MergedRows};
use crate::{
    machine::rows::{self, MailboxRow, MessageRow, layout, pager::MailboxCursor},
    model::{MailboxKey, Priority, SLOT_COUNT, Slot},
};

/// Number of mailboxes that one step of a scan reads. No log entry is applied during a step, and
/// each mailbox with pending messages may need a disk read.
const PAGE_MAILBOXES: usize = 8;
/// The error in the oldest message's age that is not worth a scan. Without this tolerance, a busy
/// shard whose messages are all acknowledged at once would be scanned continuously.
const AGE_TOLERANCE_MS: u64 = 2_000;

/// A message's priority and sequence number.
type Position = (Priority, u64);
/// Identifies a message within its shard.
type MessageKey = (MailboxKey, Position);

/// The pending messages of a shard. Retained messages are not included.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardBacklog {
    /// The number of pending messages.
    pub messages: u64,
    /// The total size of the pending messages' rows and blobs, in bytes.
    pub bytes: u64,
    /// The shard time at which the oldest pending message was accepted. After that message is
    /// removed, the value is too early until the next scan has found the new oldest message.
    pub oldest_ms: Option<u64>,
}

/// The pending messages of one slot.
#[derive(Clone, Copy, Debug, Default)]
struct SlotBacklog {
    messages: u64,
    bytes: u64,
    /// No pending message was accepted before this shard time.
    oldest_ms: u64,
    /// The message that was accepted at `oldest_ms`, or `None` if it has been removed.
    oldest: Option<MessageKey>,
}

impl SlotBacklog {
    /// Adds `messages` messages, of which `oldest` was accepted first.
    fn add(&mut self, messages: u64, bytes: u64, oldest: MessageKey, accepted_ms: u64) {
        if self.messages == 0 || accepted_ms < self.oldest_ms {
            (self.oldest_ms, self.oldest) = (accepted_ms, Some(oldest));
        }
        self.messages += messages;
        self.bytes += bytes;
    }

    fn remove(&mut self, message: MessageKey, bytes: u64) {
        // Saturate, because a wrong statistic must not stop the shard.
        self.messages = self.messages.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
        self.oldest.take_if(|oldest| *oldest == message);
    }
}

/// An unfinished scan of one slot.
#[derive(Debug)]
struct SlotScan {
    /// The first mailbox that has not been read yet.
    next: MailboxKey,
    /// The pending messages of the slot's mailboxes before `next`.
    partial: SlotBacklog,
}

/// The totals of a shard's pending messages.
#[derive(Debug, Default)]
pub(crate) struct BacklogTracker {
    /// The totals of the slots below `counted_slots`. A slot without an entry has no messages.
    slots: BTreeMap<Slot, SlotBacklog>,
    counted_slots: u16,
    scan: Option<SlotScan>,
    /// The shard's slots after a split. The mailboxes of other slots are not counted.
    owned: Option<Range<u16>>,
}

impl BacklogTracker {
    pub(crate) fn new(owned: Option<Range<u16>>) -> Self {
        Self { owned, ..Self::default() }
    }

    /// Removes the slots that a split has moved to another shard from the totals.
    pub(crate) fn restrict_to(&mut self, owned: Range<u16>) {
        self.slots.retain(|slot, _| owned.contains(&slot.0));
        self.scan.take_if(|scan| !owned.contains(&scan.next.slot().0));
        self.owned = Some(owned);
    }

    pub(crate) fn on_added(&mut self, message: MessageKey, bytes: u64, accepted_ms: u64) {
        self.update(&message.0, |slot| slot.add(1, bytes, message, accepted_ms));
    }

    pub(crate) fn on_removed(&mut self, message: MessageKey, bytes: u64) {
        self.update(&message.0, |slot| slot.remove(message, bytes));
    }

    /// Changes the totals that already include `mailbox`. A later scan reads any other mailbox in
    /// its changed state.
    fn update(&mut self, mailbox: &MailboxKey, change: impl Fn(&mut SlotBacklog)) {
        let slot = mailbox.slot();
        if slot.0 < self.counted_slots {
            change(self.slots.entry(slot).or_default());
        }
        if let Some(scan) = &mut self.scan
            && scan.next.slot() == slot
            && *mailbox < scan.next
        {
            change(&mut scan.partial);
        }
    }

    /// Returns the totals, or `None` until every slot has been scanned once.
    pub(crate) fn totals(&self) -> Option<ShardBacklog> {
        (self.counted_slots == SLOT_COUNT).then(|| ShardBacklog {
            messages: self.slots.values().map(|slot| slot.messages).sum(),
            bytes: self.slots.values().map(|slot| slot.bytes).sum(),
            oldest_ms: self.oldest_slot().map(|(_, slot)| slot.oldest_ms),
        })
    }

    fn oldest_slot(&self) -> Option<(&Slot, &SlotBacklog)> {
        let occupied = self.slots.iter().filter(|(_, slot)| slot.messages > 0);
        occupied.min_by_key(|(_, slot)| (slot.oldest_ms, slot.oldest.is_none()))
    }

    /// Returns the slot that must be scanned to find the shard's oldest message.
    fn outdated_slot(&self, time_ms: u64) -> Option<Slot> {
        let (id, slot) = self.oldest_slot()?;
        let max_error_ms = time_ms.saturating_sub(slot.oldest_ms);
        (slot.oldest.is_none() && max_error_ms > AGE_TOLERANCE_MS).then_some(*id)
    }

    /// Returns `true` if [`Self::scan_page`] has work to do.
    pub(crate) fn needs_scan(&self, time_ms: u64) -> bool {
        self.counted_slots < SLOT_COUNT
            || self.scan.is_some()
            || self.outdated_slot(time_ms).is_some()
    }

    /// Reads the next few mailboxes. Returns their number, or `None` if nothing is left to read.
    pub(crate) fn scan_page(
        &mut self,
        flushed: &dyn RowsRead,
        cache: &MailboxCache,
        time_ms: u64,
    ) -> Result<Option<usize>, storage::Error> {
        if self.scan.is_none() && self.counted_slots < SLOT_COUNT {
            let owned = self.owned.clone().unwrap_or(0..SLOT_COUNT);
            let next = first_used_slot(flushed, cache, Slot(self.counted_slots.max(owned.start)))?;
            self.counted_slots = if next < owned.end { next } else { SLOT_COUNT };
        }
        let uncounted = (self.counted_slots < SLOT_COUNT).then_some(Slot(self.counted_slots));
        let scan = self.scan.take().or_else(|| {
            let slot = uncounted.or_else(|| self.outdated_slot(time_ms))?;
            Some(SlotScan { next: slot.first_mailbox(), partial: SlotBacklog::default() })
        });
        let Some(SlotScan { next, mut partial }) = scan else { return Ok(None) };

        let source = MergedRows::new(flushed, cache);
        let (mut cursor, mut count) = (MailboxCursor::new(next, layout::mailbox), 0);
        while count < PAGE_MAILBOXES
            && let Some((mailbox, value)) = cursor.next_mailbox(&source)?
        {
            count += 1;
            let Some(value) = value else { continue };
            let row: MailboxRow = rows::decode(&value)?;
            if let Some((accepted_ms, position)) = oldest_message(&source, &mailbox, &row)? {
                let messages = row.pending_count().into();
                partial.add(messages, row.bytes, (mailbox, position), accepted_ms);
            }
        }
        if let Some(next) = cursor.position() {
            self.scan = Some(SlotScan { next, partial });
        } else {
            self.slots.insert(next.slot(), partial);
            self.counted_slots = self.counted_slots.max(next.slot().0 + 1);
        }
        Ok(Some(count))
    }
}

/// Returns the first slot from `from` on that has a stored or cached row, or `SLOT_COUNT` if there
/// is none. This skips the slots of other shards.
fn first_used_slot(
    flushed: &dyn RowsRead,
    cache: &MailboxCache,
    from: Slot,
) -> Result<u16, storage::Error> {
    let (from, end) = (from.0.to_be_bytes(), SLOT_COUNT.to_be_bytes());
    let first = flushed.scan(&from, &end, 1)?;
    let stored = first.first().and_then(|(key, _)| Some(u16::from_be_bytes(*key.first_chunk()?)));
    let cached = cache.dirty_mailboxes(&from, &end).next().map(|mailbox| mailbox.slot().0);
    Ok(cached.into_iter().chain(stored).min().unwrap_or(SLOT_COUNT))
}

/// Returns the acceptance time and the position of a mailbox's oldest pending message.
fn oldest_message(
    source: &impl RowsRead,
    mailbox: &MailboxKey,
    row: &MailboxRow,
) -> Result<Option<(u64, Position)>, storage::Error> {
    let mut oldest: Option<(u64, Position)> = None;
    for priority in Priority::ALL {
        if row.queues[usize::from(priority.level())].count == 0 {
            continue;
        }
        let [from, to] = [0, u64::MAX].map(|seq| layout::message(mailbox, priority, seq));
        for (key, value) in source.scan(&from, &to, 1)? {
            let position =
                layout::parse_message_position(&key).ok_or(rows::corruption("message key"))?;
            let accepted_ms = rows::decode::<MessageRow<'_>>(&value)?.accepted_ms;
            if oldest.is_none_or(|(oldest_ms, _)| accepted_ms < oldest_ms) {
                oldest = Some((accepted_ms, position));
            }
        }
    }
    Ok(oldest)
}
