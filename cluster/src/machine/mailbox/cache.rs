//! The mailboxes that batches touch: their rows are read once while they are busy, and written before
//! rows are frozen, as their new messages are. Until then readers find them here, by way of
//! [`MergedRows`](crate::machine::MergedRows).

use bytes::Bytes;
use hashbrown::hash_map::EntryRef;
use heliograph_storage::{self as storage, RowsRead, RowsWrite};

use super::{
    senders::{self, SenderCharge},
    unflushed::{UnflushedMessage, UnflushedMessages},
};
use crate::{
    machine::{
        RemovalReason,
        rows::{
            self, GapsRow, KEY_ONLY, MailboxRow, MessageRow,
            layout::{self, MailboxRowKind},
        },
    },
    model::{Blob, MailboxKey, MailboxMap, Priority},
};

/// Bytes of a mailbox row, about.
const MAILBOX_ROW_BYTES: usize = 40;

/// Rows remembered between batches: 16,384 take some 2 MB, and are the mailboxes of several seconds
/// at full load. Past it all are forgotten, and read again; so they are at each checkpoint, since a
/// shard that was busy once must not keep that memory.
const MAX_CACHED_MAILBOXES: usize = 16_384;
/// Rows that wait to be written: past it they are, after the batch. Writing 4,096 takes some 3 ms, the
/// longest that the batch before a checkpoint is held up by them.
const MAX_DIRTY_MAILBOXES: usize = 4_096;
/// Bytes of messages that are not rows yet: past it they are, after the batch. At full load some hundred
/// messages of a shard wait to be acknowledged.
const MAX_UNFLUSHED_BYTES: usize = 1024 * 1024;

/// A mailbox that batches touched.
#[derive(Debug)]
pub(crate) struct CachedMailbox {
    pub(crate) row: MailboxRow,
    pub(crate) unflushed: UnflushedMessages,
    /// Whether it is in `unwritten`.
    is_dirty: bool,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct MailboxCache {
    entries: MailboxMap<CachedMailbox>,
    /// In the order in which batches came to them.
    dirty: Vec<MailboxKey>,
    /// Of the messages that came since they were last made rows.
    unflushed_bytes: usize,
}

impl MailboxCache {
    /// `mailbox`, to be changed.
    pub(crate) fn get_mut(
        &mut self,
        source: &(impl RowsRead + ?Sized),
        mailbox: &MailboxKey,
    ) -> Result<&mut CachedMailbox, storage::Error> {
        let cached = match self.entries.entry_ref(mailbox) {
            EntryRef::Occupied(entry) => entry.into_mut(),
            EntryRef::Vacant(entry) => {
                let row = read_mailbox(source, mailbox)?;
                let unflushed = UnflushedMessages::default();
                entry.insert_with_key(*mailbox, CachedMailbox { row, unflushed, is_dirty: false })
            }
        };
        if !cached.is_dirty {
            cached.is_dirty = true;
            self.dirty.push(*mailbox);
        }
        Ok(cached)
    }

    /// Bytes of messages that are not rows yet.
    pub(crate) fn unflushed_bytes(&self) -> usize {
        self.unflushed_bytes
    }

    /// When the first of the messages that are not rows yet is due.
    pub(crate) fn next_expiry(&self) -> Option<u64> {
        let unflushed = self.dirty.iter().map(|mailbox| &self.entries[mailbox].unflushed);
        unflushed.filter_map(UnflushedMessages::next_expiry).min()
    }

    /// Takes an accepted message in.
    pub(crate) fn insert_message(
        &mut self,
        source: &(impl RowsRead + ?Sized),
        mailbox: &MailboxKey,
        message: UnflushedMessage,
    ) -> Result<(), storage::Error> {
        let bytes = message.value.len();
        let cached = self.get_mut(source, mailbox)?;
        cached.row.add(message.priority, message.bytes());
        cached.unflushed.insert(message);
        self.unflushed_bytes += bytes;
        Ok(())
    }

    /// Takes a pending message out; `None` where there is none.
    pub(crate) fn remove_message(
        &mut self,
        target: &mut (impl RowsWrite + ?Sized),
        mailbox: &MailboxKey,
        position: (Priority, u64),
    ) -> Result<Option<RemovedMessage>, storage::Error> {
        let cached = self.get_mut(target, mailbox)?;
        if let Some(message) = cached.unflushed.remove(position) {
            cached.row.remove(position.0, message.bytes());
            let charge = cached.row.release_sender_charge(message.sender_hash, message.bytes());
            self.unflushed_bytes -= message.value.len();
            let UnflushedMessage { fingerprint, dedup_location, blob, .. } = message;
            return Ok(Some(RemovedMessage {
                fingerprint,
                dedup_location: Some(dedup_location),
                blob,
                charge,
            }));
        }
        let Some(value) = target.take(&layout::message(mailbox, position.0, position.1))? else {
            return Ok(None);
        };
        let row: MessageRow<'_> = rows::decode(&value)?;
        target.delete(&layout::expiry(row.expires_ms, mailbox, position.0, position.1));
        target.delete(&layout::id_index(mailbox, row.fingerprint, position));
        cached.row.remove(position.0, row.bytes(&value));
        let charge = cached.row.release_sender_charge(senders::hash(row.sender), row.bytes(&value));
        let blob = row.blob.map(Box::new);
        Ok(Some(RemovedMessage {
            fingerprint: row.fingerprint,
            dedup_location: None,
            blob,
            charge,
        }))
    }

    /// Makes rows of all messages.
    pub(crate) fn flush_messages(&mut self, target: &mut (impl RowsWrite + ?Sized)) {
        for mailbox in &self.dirty {
            let cached = self.entries.get_mut(mailbox).expect("what is unwritten is here");
            cached.unflushed.flush(mailbox, target);
        }
        self.unflushed_bytes = 0;
    }

    /// Notes that the number of a message that left for this reason will never come.
    pub(crate) fn add_gap(
        &mut self,
        target: &mut (impl RowsWrite + ?Sized),
        mailbox: &MailboxKey,
        ((priority, seq), reason): ((Priority, u64), RemovalReason),
        max_gaps: usize,
    ) -> Result<(), storage::Error> {
        let queue = self.get_mut(target, mailbox)?.row.queue_mut(priority);
        let key = layout::gaps(mailbox, priority);
        let mut row = match queue.gaps {
            0 => GapsRow::default(),
            _ => read_gaps(target, mailbox, priority)?,
        };
        row.add(seq, reason, max_gaps);
        queue.gaps = u32::try_from(row.ranges.len()).expect("ranges are bounded");
        target.put(&key, rows::encode(&row, 4 + row.ranges.len() * 20));
        Ok(())
    }

    /// The recipient has come past `seq`, so it was told of the skipped ranges before.
    pub(crate) fn prune_gaps(
        &mut self,
        target: &mut (impl RowsWrite + ?Sized),
        mailbox: &MailboxKey,
        (priority, seq): (Priority, u64),
    ) -> Result<(), storage::Error> {
        let queue = self.get_mut(target, mailbox)?.row.queue_mut(priority);
        if queue.gaps == 0 || seq > queue.last_seq {
            return Ok(());
        }
        let mut row = read_gaps(target, mailbox, priority)?;
        row.prune_through(seq);
        let remaining = u32::try_from(row.ranges.len()).expect("ranges are bounded");
        if remaining == queue.gaps {
            return Ok(());
        }
        queue.gaps = remaining;
        let key = &layout::gaps(mailbox, priority);
        if remaining == 0 {
            target.delete(key);
        } else {
            target.put(key, rows::encode(&row, 4 + row.ranges.len() * 20));
        }
        Ok(())
    }

    /// The value of the row at `key` where it waits to be written.
    pub(crate) fn dirty(&self, key: &[u8]) -> Option<Bytes> {
        let (mailbox, row) = layout::parse_mailbox_row(key)?;
        let cached = self.entries.get(&mailbox)?;
        match row {
            MailboxRowKind::Mailbox => cached.dirty_row(),
            MailboxRowKind::Message(position) => {
                cached.unflushed.get(position).map(|message| message.value.clone())
            }
            MailboxRowKind::Expiry(position, expires_ms) => cached
                .unflushed
                .get(position)
                .filter(|message| message.expires_ms == expires_ms)
                .map(|_| KEY_ONLY),
            MailboxRowKind::Id(position, id_hash) => {
                let has_id_hash =
                    |message: &&UnflushedMessage| layout::id_hash(message.fingerprint) == id_hash;
                cached.unflushed.get(position).filter(has_id_hash).map(|_| KEY_ONLY)
            }
        }
    }

    /// The mailboxes that wait to be written at `from <= key < to`, in no order.
    pub(crate) fn dirty_mailbox_rows(
        &self,
        from: &[u8],
        to: &[u8],
    ) -> impl Iterator<Item = (Bytes, Bytes)> {
        self.dirty.iter().filter_map(move |mailbox| {
            let key = layout::mailbox(mailbox);
            if !(from <= &key[..] && &key[..] < to) {
                return None;
            }
            Some((Bytes::copy_from_slice(&key), self.entries[mailbox].dirty_row()?))
        })
    }

    /// All rows of messages that wait to be written, in no order.
    pub(crate) fn all_unflushed_rows(&self) -> impl Iterator<Item = (Bytes, Bytes)> {
        self.dirty.iter().flat_map(|mailbox| self.entries[mailbox].unflushed.rows(mailbox))
    }

    /// Those of one mailbox's messages at `from <= key < to`, in their order.
    pub(crate) fn unflushed_message_rows(
        &self,
        mailbox: &MailboxKey,
        from: &[u8],
        to: &[u8],
    ) -> impl Iterator<Item = (Bytes, Bytes)> {
        let cached = self.entries.get(mailbox);
        cached.into_iter().flat_map(move |cached| cached.unflushed.message_rows(mailbox, from, to))
    }

    /// Those of one mailbox's index of ids at `from <= key < to`, in no order.
    pub(crate) fn unflushed_id_index_rows(
        &self,
        mailbox: &MailboxKey,
        from: &[u8],
        to: &[u8],
    ) -> impl Iterator<Item = (Bytes, Bytes)> {
        let cached = self.entries.get(mailbox);
        cached.into_iter().flat_map(move |cached| cached.unflushed.id_index_rows(mailbox, from, to))
    }

    /// Keeps to the bounds, after a batch.
    pub(crate) fn enforce_limits(&mut self, target: &mut (impl RowsWrite + ?Sized)) {
        let is_full = self.entries.len() > MAX_CACHED_MAILBOXES;
        if is_full || self.dirty.len() > MAX_DIRTY_MAILBOXES {
            self.write_back(target);
        } else if self.unflushed_bytes > MAX_UNFLUSHED_BYTES {
            self.flush_messages(target);
        }
        if is_full {
            self.entries.clear();
        }
    }

    /// Writes all rows that wait for it, and gives the memory of what is remembered back.
    pub(crate) fn flush(&mut self, target: &mut (impl RowsWrite + ?Sized)) {
        self.write_back(target);
        *self = Self::default();
    }

    fn write_back(&mut self, target: &mut (impl RowsWrite + ?Sized)) {
        self.flush_messages(target);
        for mailbox in self.dirty.drain(..) {
            let cached = self.entries.get_mut(&mailbox).expect("what is unwritten is here");
            if let Some(value) = cached.dirty_row() {
                target.put(&layout::mailbox(&mailbox), value);
            }
            cached.is_dirty = false;
        }
    }
}

impl CachedMailbox {
    /// The row's value where it is to be written; one that was only looked at has none.
    fn dirty_row(&self) -> Option<Bytes> {
        let has_row = self.is_dirty && !self.row.is_empty();
        has_row.then(|| rows::encode(&self.row, MAILBOX_ROW_BYTES))
    }
}

/// A message that left its mailbox.
#[derive(Debug, PartialEq)]
pub(crate) struct RemovedMessage {
    /// See `Enqueue`.
    pub(crate) fingerprint: u128,
    /// Where it is remembered, if it never was a row.
    pub(crate) dedup_location: Option<u64>,
    /// Its content, where that was too large for a row.
    pub(crate) blob: Option<Box<Blob>>,
    /// What it was of its sender's share, if that has one.
    pub(crate) charge: Option<SenderCharge>,
}

/// The row of `mailbox`; the default for one that never got a message.
pub(crate) fn read_mailbox(
    source: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
) -> Result<MailboxRow, storage::Error> {
    match source.get(&layout::mailbox(mailbox))? {
        Some(value) => rows::decode(&value),
        None => Ok(MailboxRow::default()),
    }
}

/// The skipped ranges of one priority.
pub(crate) fn read_gaps(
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

    fn enqueue(cache: &mut MailboxCache, rows: &MemoryRows, number: u64) {
        cache.get_mut(rows, &key(number)).unwrap().row.total_accepted += 1;
    }

    fn key(number: u64) -> MailboxKey {
        MailboxKey(u128::from(number).to_be_bytes())
    }

    #[test]
    fn flush_frees_memory_and_rows_are_reloaded() {
        let mut rows = MemoryRows::default();
        let mut cache = MailboxCache::default();
        for number in 0..100 {
            enqueue(&mut cache, &rows, number);
        }
        assert!(rows.is_empty(), "rows wait for the flush");
        cache.flush(&mut rows);
        assert_eq!((cache.entries.capacity(), cache.dirty.capacity()), (0, 0));
        for number in 0..100 {
            assert_eq!(cache.get_mut(&rows, &key(number)).unwrap().row.total_accepted, 1);
        }
    }

    #[test]
    fn dirty_rows_are_readable_until_flushed() {
        let mut rows = MemoryRows::default();
        let mut cache = MailboxCache::default();
        enqueue(&mut cache, &rows, 1);
        // Looked at, and never sent anything.
        cache.get_mut(&rows, &key(2)).unwrap();
        let dirty_rows: Vec<_> = cache.dirty_mailbox_rows(b"", &[0xff]).collect();
        let row_key = layout::mailbox(&key(1));
        assert_eq!(
            dirty_rows,
            [(Bytes::copy_from_slice(&row_key), cache.dirty(&row_key).unwrap())]
        );
        cache.flush(&mut rows);
        assert_eq!(rows.get(&row_key).unwrap(), Some(dirty_rows[0].1.clone()));
        assert_eq!((rows.len(), cache.dirty(&row_key)), (1, None));
    }

    #[test]
    fn dirty_rows_over_limit_are_written_after_batch() {
        let mut rows = MemoryRows::default();
        let mut cache = MailboxCache::default();
        let mut sent = 0;
        for (total, written) in [
            (MAX_DIRTY_MAILBOXES, 0),
            (MAX_DIRTY_MAILBOXES + 1, MAX_DIRTY_MAILBOXES + 1),
            (MAX_CACHED_MAILBOXES, MAX_CACHED_MAILBOXES),
        ] {
            while sent < total {
                enqueue(&mut cache, &rows, sent as u64);
                sent += 1;
            }
            cache.enforce_limits(&mut rows);
            assert_eq!((rows.len(), cache.entries.len()), (written, total));
        }
        enqueue(&mut cache, &rows, sent as u64);
        cache.enforce_limits(&mut rows);
        assert_eq!((rows.len(), cache.entries.len()), (MAX_CACHED_MAILBOXES + 1, 0));
    }

    #[test]
    fn only_pending_bytes_over_limit_trigger_message_flush() {
        let mut rows = MemoryRows::default();
        let mut cache = MailboxCache::default();
        let value = Bytes::from(vec![1; MAX_UNFLUSHED_BYTES / 20]);
        let enqueue = |cache: &mut MailboxCache, rows: &MemoryRows, seq| {
            let (priority, value) = (Priority::Normal, value.clone());
            let message = UnflushedMessage {
                dedup_location: 0,
                priority,
                seq,
                expires_ms: 9,
                fingerprint: 7,
                value,
                blob: None,
                sender_hash: 0,
            };
            cache.insert_message(rows, &key(1), message).unwrap();
        };
        for seq in 1..40 {
            enqueue(&mut cache, &rows, seq);
            let removed = cache.remove_message(&mut rows, &key(1), (Priority::Normal, seq));
            let expected = RemovedMessage {
                fingerprint: 7,
                dedup_location: Some(0),
                blob: None,
                charge: None,
            };
            assert_eq!(removed.unwrap(), Some(expected));
            cache.enforce_limits(&mut rows);
        }
        assert_eq!((rows.len(), cache.unflushed_bytes), (0, 0));
        for seq in 40..61 {
            assert_eq!(rows.len(), 0);
            enqueue(&mut cache, &rows, seq);
            cache.enforce_limits(&mut rows);
        }
        assert_eq!((rows.len(), cache.unflushed_bytes), (3 * 21, 0));
    }
}
