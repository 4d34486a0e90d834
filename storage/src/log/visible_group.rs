//! What callers see of each group: every call so far, whether written yet or not.

use std::collections::VecDeque;

use bytes::Bytes;

use super::{recovery::report::Corruption, written_group::WrittenGroup};
use crate::{GroupLogState, LogEntry, LogPosition};

/// What an entry weighs in memory beside its payload.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// A group as callers see it.
#[derive(Debug, Default)]
pub(super) struct VisibleGroup {
    pub(super) vote: Option<Bytes>,
    pub(super) purged: Option<LogPosition>,
    pub(super) last: Option<LogPosition>,
    /// Why it takes no writes and answers no reads, if so.
    pub(super) corruption: Option<Corruption>,
    /// The latest entries, those not yet durable among them. Older ones are in [`WrittenGroup`].
    cache: VecDeque<CachedEntry>,
    cache_bytes: usize,
}

#[derive(Debug)]
struct CachedEntry {
    entry: LogEntry,
    /// The write that brought it: only durable entries leave memory.
    write_id: u64,
}

impl VisibleGroup {
    /// A group as it was found on disk.
    pub(super) fn new(written: &WrittenGroup) -> VisibleGroup {
        VisibleGroup {
            vote: written.vote.clone(),
            purged: written.purged,
            last: written.last,
            corruption: written.corruption.clone(),
            ..VisibleGroup::default()
        }
    }

    /// What the log holds of the group.
    pub(super) fn log_state(&self) -> GroupLogState {
        GroupLogState { vote: self.vote.clone(), purged: self.purged, last: self.last }
    }

    /// The index of the first entry in memory.
    pub(super) fn first_cached_index(&self) -> Option<u64> {
        self.cache.front().map(|cached| cached.entry.position.index)
    }

    /// The entries in memory from `index` on.
    pub(super) fn cached_from(&self, index: u64) -> impl Iterator<Item = &LogEntry> {
        let skip = self.first_cached_index().map_or(0, |first| index.saturating_sub(first));
        let skip = usize::try_from(skip).unwrap_or(usize::MAX).min(self.cache.len());
        self.cache.range(skip..).map(|cached| &cached.entry)
    }

    /// Adds entries.
    ///
    /// # Panics
    /// Panics where they do not follow the last entry: the caller's log would have a hole.
    pub(super) fn append(&mut self, entries: &[LogEntry], write_id: u64) {
        let mut last = self.last;
        for entry in entries {
            let is_contiguous = match last {
                Some(last) => last.index.checked_add(1) == Some(entry.position.index),
                // Where a group's log begins is the caller's choice.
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

    /// Removes every entry after `index`; tells the position that is the last one now.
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

    /// Removes every entry up to `upto`; `false` where it already was.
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

    /// Lets go of the oldest entries past `bytes_max`, as far as they are durable.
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
