//! The mailboxes that batches touch: their rows are read once while they are busy, and written before
//! rows are frozen, as their new messages are. Until then readers find them here, by way of
//! [`CurrentRows`](super::CurrentRows).

use bytes::Bytes;
use hashbrown::hash_map::EntryRef;
use heliograph_storage::{self as storage, RowsRead, RowsWrite};

use super::{
    Removal,
    fresh::{FreshMessage, FreshMessages},
    layout::{self, MailboxRowKind},
    rows::{self, GapsRow, KEY_ONLY, MailboxRow, MessageRow},
    senders::{self, Share},
};
use crate::model::{Blob, MailboxKey, MailboxMap, Priority};

/// Bytes of a mailbox row, about.
const MAILBOX_BYTES: usize = 40;

/// Rows remembered between batches: 16,384 take some 2 MB, and are the mailboxes of several seconds
/// at full load. Past it all are forgotten, and read again; so they are at each checkpoint, since a
/// shard that was busy once must not keep that memory.
const REMEMBERED_MAX: usize = 16_384;
/// Rows that wait to be written: past it they are, after the batch. Writing 4,096 takes some 3 ms, the
/// longest that the batch before a checkpoint is held up by them.
const UNWRITTEN_MAX: usize = 4_096;
/// Bytes of messages that are not rows yet: past it they are, after the batch. At full load some hundred
/// messages of a shard wait to be acknowledged.
const FRESH_BYTES_MAX: usize = 1024 * 1024;

/// A mailbox that batches touched.
#[derive(Debug)]
pub(super) struct Mailbox {
    pub(super) row: MailboxRow,
    pub(super) fresh: FreshMessages,
    /// Whether it is in `unwritten`.
    is_unwritten: bool,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Mailboxes {
    remembered: MailboxMap<Mailbox>,
    /// In the order in which batches came to them.
    unwritten: Vec<MailboxKey>,
    /// Of the messages that came since they were last made rows.
    fresh_bytes: usize,
}

impl Mailboxes {
    /// `mailbox`, to be changed.
    pub(super) fn get(
        &mut self,
        source: &(impl RowsRead + ?Sized),
        mailbox: &MailboxKey,
    ) -> Result<&mut Mailbox, storage::Error> {
        let remembered = match self.remembered.entry_ref(mailbox) {
            EntryRef::Occupied(entry) => entry.into_mut(),
            EntryRef::Vacant(entry) => {
                let row = read(source, mailbox)?;
                let fresh = FreshMessages::default();
                entry.insert_with_key(*mailbox, Mailbox { row, fresh, is_unwritten: false })
            }
        };
        if !remembered.is_unwritten {
            remembered.is_unwritten = true;
            self.unwritten.push(*mailbox);
        }
        Ok(remembered)
    }

    /// Bytes of messages that are not rows yet.
    pub(super) fn fresh_bytes(&self) -> usize {
        self.fresh_bytes
    }

    /// When the first of the messages that are not rows yet is due.
    pub(super) fn next_expiry(&self) -> Option<u64> {
        let fresh = self.unwritten.iter().map(|mailbox| &self.remembered[mailbox].fresh);
        fresh.filter_map(FreshMessages::next_expiry).min()
    }

    /// Takes an accepted message in.
    pub(super) fn add(
        &mut self,
        source: &(impl RowsRead + ?Sized),
        mailbox: &MailboxKey,
        message: FreshMessage,
    ) -> Result<(), storage::Error> {
        let bytes = message.value.len();
        let known = self.get(source, mailbox)?;
        known.row.add(message.priority, message.bytes());
        known.fresh.add(message);
        self.fresh_bytes += bytes;
        Ok(())
    }

    /// Takes a pending message out; `None` where there is none.
    pub(super) fn take(
        &mut self,
        target: &mut (impl RowsWrite + ?Sized),
        mailbox: &MailboxKey,
        place: (Priority, u64),
    ) -> Result<Option<Taken>, storage::Error> {
        let known = self.get(target, mailbox)?;
        if let Some(message) = known.fresh.take(place) {
            known.row.remove(place.0, message.bytes());
            let share = known.row.take_share(message.sender, message.bytes());
            self.fresh_bytes -= message.value.len();
            let FreshMessage { fingerprint, location, blob, .. } = message;
            return Ok(Some(Taken { fingerprint, location: Some(location), blob, share }));
        }
        let Some(value) = target.take(&layout::message(mailbox, place.0, place.1))? else {
            return Ok(None);
        };
        let row: MessageRow<'_> = rows::decode(&value)?;
        target.delete(&layout::expiry(row.expires_ms, mailbox, place.0, place.1));
        target.delete(&layout::id(mailbox, row.fingerprint, place));
        known.row.remove(place.0, row.bytes(&value));
        let share = known.row.take_share(senders::hash(row.sender), row.bytes(&value));
        let blob = row.blob.map(Box::new);
        Ok(Some(Taken { fingerprint: row.fingerprint, location: None, blob, share }))
    }

    /// Makes rows of all messages.
    pub(super) fn write_fresh(&mut self, target: &mut (impl RowsWrite + ?Sized)) {
        for mailbox in &self.unwritten {
            let known = self.remembered.get_mut(mailbox).expect("what is unwritten is here");
            known.fresh.write(mailbox, target);
        }
        self.fresh_bytes = 0;
    }

    /// Notes that the number of a message that left for this reason will never come.
    pub(super) fn add_gap(
        &mut self,
        target: &mut (impl RowsWrite + ?Sized),
        mailbox: &MailboxKey,
        ((priority, seq), reason): ((Priority, u64), Removal),
        gaps_max: usize,
    ) -> Result<(), storage::Error> {
        let lane = self.get(target, mailbox)?.row.lane_mut(priority);
        let key = layout::gaps(mailbox, priority);
        let mut row = match lane.gaps {
            0 => GapsRow::default(),
            _ => read_gaps(target, mailbox, priority)?,
        };
        row.add(seq, reason, gaps_max);
        lane.gaps = u32::try_from(row.ranges.len()).expect("ranges are bounded");
        target.put(&key, rows::encode(&row, 4 + row.ranges.len() * 20));
        Ok(())
    }

    /// The recipient has come past `seq`, so it was told of the skipped ranges before.
    pub(super) fn forget_gaps(
        &mut self,
        target: &mut (impl RowsWrite + ?Sized),
        mailbox: &MailboxKey,
        (priority, seq): (Priority, u64),
    ) -> Result<(), storage::Error> {
        let lane = self.get(target, mailbox)?.row.lane_mut(priority);
        if lane.gaps == 0 || seq > lane.last_seq {
            return Ok(());
        }
        let mut row = read_gaps(target, mailbox, priority)?;
        row.forget(seq);
        let left = u32::try_from(row.ranges.len()).expect("ranges are bounded");
        if left == lane.gaps {
            return Ok(());
        }
        lane.gaps = left;
        let key = &layout::gaps(mailbox, priority);
        if left == 0 {
            target.delete(key);
        } else {
            target.put(key, rows::encode(&row, 4 + row.ranges.len() * 20));
        }
        Ok(())
    }

    /// The value of the row at `key` where it waits to be written.
    pub(super) fn unwritten(&self, key: &[u8]) -> Option<Bytes> {
        let (mailbox, row) = layout::mailbox_row(key)?;
        let known = self.remembered.get(&mailbox)?;
        match row {
            MailboxRowKind::Mailbox => known.unwritten_row(),
            MailboxRowKind::Message(place) => known.fresh.get(place).map(|one| one.value.clone()),
            MailboxRowKind::Expiry(place, due_ms) => {
                known.fresh.get(place).filter(|one| one.expires_ms == due_ms).map(|_| KEY_ONLY)
            }
            MailboxRowKind::Id(place, found_by) => {
                let is_it = |one: &&FreshMessage| layout::found_by(one.fingerprint) == found_by;
                known.fresh.get(place).filter(is_it).map(|_| KEY_ONLY)
            }
        }
    }

    /// The mailboxes that wait to be written at `from <= key < to`, in no order.
    pub(super) fn unwritten_mailboxes(
        &self,
        from: &[u8],
        to: &[u8],
    ) -> impl Iterator<Item = (Bytes, Bytes)> {
        self.unwritten.iter().filter_map(move |mailbox| {
            let key = layout::mailbox(mailbox);
            if !(from <= &key[..] && &key[..] < to) {
                return None;
            }
            Some((Bytes::copy_from_slice(&key), self.remembered[mailbox].unwritten_row()?))
        })
    }

    /// All rows of messages that wait to be written, in no order.
    pub(super) fn all_unwritten_messages(&self) -> impl Iterator<Item = (Bytes, Bytes)> {
        self.unwritten.iter().flat_map(|mailbox| self.remembered[mailbox].fresh.rows(mailbox))
    }

    /// Those of one mailbox's messages at `from <= key < to`, in their order.
    pub(super) fn unwritten_messages(
        &self,
        mailbox: &MailboxKey,
        from: &[u8],
        to: &[u8],
    ) -> impl Iterator<Item = (Bytes, Bytes)> {
        let known = self.remembered.get(mailbox);
        known.into_iter().flat_map(move |known| known.fresh.messages(mailbox, from, to))
    }

    /// Those of one mailbox's index of ids at `from <= key < to`, in no order.
    pub(super) fn unwritten_ids(
        &self,
        mailbox: &MailboxKey,
        from: &[u8],
        to: &[u8],
    ) -> impl Iterator<Item = (Bytes, Bytes)> {
        let known = self.remembered.get(mailbox);
        known.into_iter().flat_map(move |known| known.fresh.ids(mailbox, from, to))
    }

    /// Keeps to the bounds, after a batch.
    pub(super) fn settle(&mut self, target: &mut (impl RowsWrite + ?Sized)) {
        let is_full = self.remembered.len() > REMEMBERED_MAX;
        if is_full || self.unwritten.len() > UNWRITTEN_MAX {
            self.write(target);
        } else if self.fresh_bytes > FRESH_BYTES_MAX {
            self.write_fresh(target);
        }
        if is_full {
            self.remembered.clear();
        }
    }

    /// Writes all rows that wait for it, and gives the memory of what is remembered back.
    pub(super) fn flush(&mut self, target: &mut (impl RowsWrite + ?Sized)) {
        self.write(target);
        *self = Self::default();
    }

    fn write(&mut self, target: &mut (impl RowsWrite + ?Sized)) {
        self.write_fresh(target);
        for mailbox in self.unwritten.drain(..) {
            let remembered = self.remembered.get_mut(&mailbox).expect("what is unwritten is here");
            if let Some(value) = remembered.unwritten_row() {
                target.put(&layout::mailbox(&mailbox), value);
            }
            remembered.is_unwritten = false;
        }
    }
}

impl Mailbox {
    /// The row's value where it is to be written; one that was only looked at has none.
    fn unwritten_row(&self) -> Option<Bytes> {
        let has_row = self.is_unwritten && !self.row.is_empty();
        has_row.then(|| rows::encode(&self.row, MAILBOX_BYTES))
    }
}

/// A message that left its mailbox.
#[derive(Debug, PartialEq)]
pub(super) struct Taken {
    /// See `Enqueue`.
    pub(super) fingerprint: u128,
    /// Where it is remembered, if it never was a row.
    pub(super) location: Option<u64>,
    /// Its content, where that was too large for a row.
    pub(super) blob: Option<Box<Blob>>,
    /// What it was of its sender's share, if that has one.
    pub(super) share: Option<Share>,
}

/// The row of `mailbox`; the default for one that never got a message.
pub(super) fn read(
    source: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
) -> Result<MailboxRow, storage::Error> {
    match source.get(&layout::mailbox(mailbox))? {
        Some(value) => rows::decode(&value),
        None => Ok(MailboxRow::default()),
    }
}

/// The skipped ranges of one priority.
pub(super) fn read_gaps(
    source: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    priority: Priority,
) -> Result<GapsRow, storage::Error> {
    match source.get(&layout::gaps(mailbox, priority))? {
        Some(value) => rows::decode(&value),
        None => Ok(GapsRow::default()),
    }
}

#[cfg(test)]
mod tests {
    use heliograph_storage::MemoryRows;

    use super::*;

    fn accept(mailboxes: &mut Mailboxes, rows: &MemoryRows, number: u64) {
        mailboxes.get(rows, &key(number)).unwrap().row.accepted += 1;
    }

    fn key(number: u64) -> MailboxKey {
        MailboxKey(u128::from(number).to_be_bytes())
    }

    #[test]
    fn what_was_flushed_takes_no_memory_and_is_read_again() {
        let mut rows = MemoryRows::default();
        let mut mailboxes = Mailboxes::default();
        for number in 0..100 {
            accept(&mut mailboxes, &rows, number);
        }
        assert!(rows.is_empty(), "rows wait for the flush");
        mailboxes.flush(&mut rows);
        assert_eq!((mailboxes.remembered.capacity(), mailboxes.unwritten.capacity()), (0, 0));
        for number in 0..100 {
            assert_eq!(mailboxes.get(&rows, &key(number)).unwrap().row.accepted, 1);
        }
    }

    #[test]
    fn rows_that_wait_are_told_until_they_are_written() {
        let mut rows = MemoryRows::default();
        let mut mailboxes = Mailboxes::default();
        accept(&mut mailboxes, &rows, 1);
        // Looked at, and never sent anything.
        mailboxes.get(&rows, &key(2)).unwrap();
        let told: Vec<_> = mailboxes.unwritten_mailboxes(b"", &[0xff]).collect();
        let at = layout::mailbox(&key(1));
        assert_eq!(told, [(Bytes::copy_from_slice(&at), mailboxes.unwritten(&at).unwrap())]);
        mailboxes.flush(&mut rows);
        assert_eq!(rows.get(&at).unwrap(), Some(told[0].1.clone()));
        assert_eq!((rows.len(), mailboxes.unwritten(&at)), (1, None));
    }

    #[test]
    fn rows_past_the_bounds_are_written_after_the_batch() {
        let mut rows = MemoryRows::default();
        let mut mailboxes = Mailboxes::default();
        let mut sent = 0;
        for (until, written) in [
            (UNWRITTEN_MAX, 0),
            (UNWRITTEN_MAX + 1, UNWRITTEN_MAX + 1),
            (REMEMBERED_MAX, REMEMBERED_MAX),
        ] {
            while sent < until {
                accept(&mut mailboxes, &rows, sent as u64);
                sent += 1;
            }
            mailboxes.settle(&mut rows);
            assert_eq!((rows.len(), mailboxes.remembered.len()), (written, until));
        }
        accept(&mut mailboxes, &rows, sent as u64);
        mailboxes.settle(&mut rows);
        assert_eq!((rows.len(), mailboxes.remembered.len()), (REMEMBERED_MAX + 1, 0));
    }

    #[test]
    fn messages_past_the_bound_become_rows_and_those_that_left_do_not_count() {
        let mut rows = MemoryRows::default();
        let mut mailboxes = Mailboxes::default();
        let value = Bytes::from(vec![1; FRESH_BYTES_MAX / 20]);
        let accept = |mailboxes: &mut Mailboxes, rows: &MemoryRows, seq| {
            let (priority, value) = (Priority::Normal, value.clone());
            let message = FreshMessage {
                location: 0,
                priority,
                seq,
                expires_ms: 9,
                fingerprint: 7,
                value,
                blob: None,
                sender: 0,
            };
            mailboxes.add(rows, &key(1), message).unwrap();
        };
        for seq in 1..40 {
            accept(&mut mailboxes, &rows, seq);
            let taken = mailboxes.take(&mut rows, &key(1), (Priority::Normal, seq));
            let expected = Taken { fingerprint: 7, location: Some(0), blob: None, share: None };
            assert_eq!(taken.unwrap(), Some(expected));
            mailboxes.settle(&mut rows);
        }
        assert_eq!((rows.len(), mailboxes.fresh_bytes), (0, 0));
        for seq in 40..61 {
            assert_eq!(rows.len(), 0);
            accept(&mut mailboxes, &rows, seq);
            mailboxes.settle(&mut rows);
        }
        assert_eq!((rows.len(), mailboxes.fresh_bytes), (3 * 21, 0));
    }
}
