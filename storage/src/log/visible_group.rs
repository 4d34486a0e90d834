//! The state of each group as callers see it, including writes that are still queued.

use std::collections::VecDeque;

use bytes::Bytes;

use super::{report::Corruption, written_group::WrittenGroup};
use crate::{GroupLogState, LogEntry, LogPosition};

/// Estimated memory used by a cached entry in addition to its payload.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// A group's log state, including writes that are not yet durable.
#[derive(Debug, Default)]
pub(super) struct VisibleGroup {
    pub(super) vote: Option<Bytes>,
    pub(super) purged: Option<LogPosition>,
    pub(super) last: Option<LogPosition>,
    /// Set if the group is corrupt and rejects reads and writes.
    pub(super) corruption: Option<Corruption>,
    /// The most recent entries, including all that are not yet durable. [`WrittenGroup`] locates
    /// older entries on disk.
    cache: VecDeque<CachedEntry>,
    cache_bytes: usize,
}

#[derive(Debug)]
struct CachedEntry {
    entry: LogEntry,
    /// Id of the log write that added this Raft entry. The entry must stay in the cache until that
    /// write is durable.
    write_id: u64,
}

impl VisibleGroup {
    /// Creates the visible state of a group that was recovered from disk.
    pub(super) fn new(written: &WrittenGroup) -> VisibleGroup {
        VisibleGroup {
            vote: written.vote.clone(),
            purged: written.purged,
            last: written.last,
            corruption: written.corruption.clone(),
            ..VisibleGroup::default()
        }
    }

    /// Returns the group's vote, purge position and last position.
    pub(super) fn log_state(&self) -> GroupLogState {
        GroupLogState { vote: self.vote.clone(), purged: self.purged, last: self.last }
    }

    /// Returns the index of the first cached entry.
    pub(super) fn first_cached_index(&self) -> Option<u64> {
        self.cache.front().map(|cached| cached.entry.position.index)
    }

    /// Returns the cached entries starting at `index`.
    pub(super) fn cached_from(&self, index: u64) -> impl Iterator<Item = &LogEntry> {
        let skip = self.first_cached_index().map_or(0, |first| index.saturating_sub(first));
        let skip = usize::try_from(skip).unwrap_or(usize::MAX).min(self.cache.len());
        self.cache.range(skip..).map(|cached| &cached.entry)
    }

    /// Appends entries to the cache.
    ///
    /// # Panics
    /// Panics if the entries do not directly follow the last entry, which would leave a gap in the
    /// log.
    pub(super) fn append(&mut self, entries: &[LogEntry], write_id: u64) {
        let mut last = self.last;
        for entry in entries {
            let is_contiguous = match last {
                Some(last) => last.index.checked_add(1) == Some(entry.position.index),
                // The first entry of a group may have any index.
                None => true,
            };
            assert!(is_contiguous, "entry {:?} does not follow {last:?}", entry.position);
            last = Some(entry.position);
        }
        for entry in entries {
            self.last = Some(entry.position);
            self.cache_bytes += memory_size(entry);
            self.cache.push_back(CachedEntry { entry: entry.clone(), write_id });
        }
    }

    /// Removes all entries after `index` and returns the new last position.
    pub(super) fn truncate(
        &mut self,
        index: Option<u64>,
        written: Option<&WrittenGroup>,
    ) -> Option<LogPosition> {
        let index = index.filter(|index| self.purged.is_none_or(|purged| *index > purged.index));
        let last = match (index, self.last) {
            (Some(index), Some(last)) if index < last.index => self.position(index, written),
            (Some(_), last) => last,
            (None, _) => self.purged,
        };
        let end = last.map_or(0, |last| last.index.saturating_add(1));
        while self.cache.back().is_some_and(|cached| cached.entry.position.index >= end) {
            let cached = self.cache.pop_back();
            self.cache_bytes -= cached.map_or(0, |cached| memory_size(&cached.entry));
        }
        self.last = last;
        last
    }

    /// Removes all entries up to and including `up_to`. Returns `false` if they were already
    /// purged.
    pub(super) fn purge(&mut self, up_to: LogPosition) -> bool {
        if self.purged.is_some_and(|purged| purged.index >= up_to.index) {
            return false;
        }
        while self.first_cached_index().is_some_and(|first| first <= up_to.index) {
            self.pop_front();
        }
        self.purged = Some(up_to);
        self.last = self.last.filter(|last| last.index > up_to.index).or(Some(up_to));
        true
    }

    /// Removes the oldest log entries from the cache until the cache fits in `max_bytes`. Entries
    /// that are not yet durable are never removed.
    pub(super) fn evict(&mut self, max_bytes: usize, durable_write_id: u64) {
        while self.cache_bytes > max_bytes
            && self.cache.front().is_some_and(|r| r.write_id <= durable_write_id)
        {
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        let cached = self.cache.pop_front();
        self.cache_bytes -= cached.map_or(0, |cached| memory_size(&cached.entry));
    }

    fn position(&self, index: u64, written: Option<&WrittenGroup>) -> Option<LogPosition> {
        let cached = self.cached_from(index).next().map(|entry| entry.position);
        let cached = cached.filter(|position| position.index == index);
        let term =
            || written.and_then(|written| written.location(index)).map(|location| location.term);
        cached.or_else(|| term().map(|term| LogPosition { term, index })).or(self.purged)
    }
}

fn memory_size(entry: &LogEntry) -> usize {
    entry.payload.len() + ENTRY_OVERHEAD_BYTES
}
