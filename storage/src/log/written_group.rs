//! Tracks each group's written log state and the disk location of its entries. Updated in queue
//! order.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::{
    format::body::{ENTRY_HEADER_BYTES, GroupSummary},
    report::Corruption,
};
use crate::{GroupId, GroupLogState, LogPosition};

/// Location of a log entry on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryLocation {
    /// The segment's sequence number.
    pub(super) segment: u64,
    /// The entry's term, stored here so that position lookups need no disk read.
    pub(super) term: u64,
    /// Offset of the entry's header in the segment file.
    pub(super) offset: u32,
    /// Length in bytes of the log entry's payload on disk, including the bytes that encryption
    /// adds.
    pub(super) payload_len: u32,
    /// Id of the storage key that encrypts the entry.
    pub(super) key_id: u32,
}

impl EntryLocation {
    /// Returns the entry's size on disk in bytes, including its header.
    pub(super) fn bytes(&self) -> u64 {
        ENTRY_HEADER_BYTES as u64 + u64::from(self.payload_len)
    }
}

/// Counts the log entries that are still needed (live entries): their bytes in each segment, and
/// their number for each storage key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SegmentUsage {
    live_bytes: BTreeMap<u64, u64>,
    /// Number of live entries per key id. Keys without entries are removed.
    entries_by_key: BTreeMap<u32, u64>,
    total_live_bytes: u64,
}

impl SegmentUsage {
    /// Returns the total size in bytes of the log entries in `segment` that are still needed.
    pub(super) fn live_bytes_in(&self, segment: u64) -> u64 {
        self.live_bytes.get(&segment).copied().unwrap_or(0)
    }

    /// Returns the bytes of live entries in all segments.
    pub(super) fn total_live_bytes(&self) -> u64 {
        self.total_live_bytes
    }

    /// Returns `true` if any log entry that is still needed is unencrypted or uses a storage key
    /// older than `key_id`.
    pub(super) fn has_entries_with_older_key(&self, key_id: u32) -> bool {
        self.entries_by_key.first_key_value().is_some_and(|(oldest, _)| *oldest < key_id)
    }

    /// Stops tracking a deleted segment.
    pub(super) fn remove_segment(&mut self, segment: u64) {
        assert_eq!(
            self.live_bytes.remove(&segment).unwrap_or(0),
            0,
            "a segment with live entries must not be deleted"
        );
    }

    fn add(&mut self, location: &EntryLocation) {
        *self.live_bytes.entry(location.segment).or_default() += location.bytes();
        self.total_live_bytes += location.bytes();
        *self.entries_by_key.entry(location.key_id).or_default() += 1;
    }

    fn remove(&mut self, location: &EntryLocation) {
        let live_bytes = self
            .live_bytes
            .get_mut(&location.segment)
            .expect("the entry's segment got a usage counter when the entry was added");
        *live_bytes -= location.bytes();
        self.total_live_bytes -= location.bytes();
        let count = self
            .entries_by_key
            .get_mut(&location.key_id)
            .expect("the entry's storage key got a usage counter when the entry was added");
        *count -= 1;
        if *count == 0 {
            self.entries_by_key.remove(&location.key_id);
        }
    }
}

/// The part of a group's log that has been written to disk.
#[derive(Clone, Debug, Default)]
pub(super) struct WrittenGroup {
    /// The record number of the Raft group's last log record. Each group numbers its records
    /// consecutively, so a gap reveals a lost record.
    pub(super) record_number: u64,
    pub(super) vote: Option<Bytes>,
    pub(super) purged: Option<LogPosition>,
    pub(super) last: Option<LogPosition>,
    /// Set if the group is corrupt and rejects writes. A corrupt group has no entry locations.
    pub(super) corruption: Option<Corruption>,
    first_index: u64,
    locations: VecDeque<EntryLocation>,
}

impl WrittenGroup {
    /// Returns the index of the first entry, if any.
    pub(super) fn first_index(&self) -> Option<u64> {
        (!self.locations.is_empty()).then_some(self.first_index)
    }

    /// Returns the index after the last entry, or `None` if there are no entries.
    pub(super) fn end_index(&self) -> Option<u64> {
        (!self.locations.is_empty())
            .then(|| self.first_index.saturating_add(self.locations.len() as u64))
    }

    /// Returns the Raft group's vote, and the positions of its last purged entry and its last
    /// entry.
    pub(super) fn log_state(&self) -> GroupLogState {
        GroupLogState { vote: self.vote.clone(), purged: self.purged, last: self.last }
    }

    /// Returns the disk location of the entry at `index`.
    pub(super) fn location(&self, index: u64) -> Option<EntryLocation> {
        let position = usize::try_from(index.checked_sub(self.first_index)?).ok()?;
        self.locations.get(position).copied()
    }

    /// Returns the index and location of every entry, in order.
    pub(super) fn locations(&self) -> impl Iterator<Item = (u64, EntryLocation)> {
        (self.first_index..).zip(self.locations.iter().copied())
    }

    /// Returns the total payload size of the entries after `index`.
    pub(super) fn bytes_after(&self, index: u64) -> u64 {
        let skip = index.saturating_add(1).saturating_sub(self.first_index);
        let skip = usize::try_from(skip).unwrap_or(usize::MAX);
        self.locations.iter().skip(skip).map(|location| u64::from(location.payload_len)).sum()
    }

    /// Returns the index up to which the log must be purged to keep at most `bytes` bytes of its
    /// newest entries. Returns 0 if all entries fit in `bytes`.
    pub(super) fn index_before_tail(&self, bytes: u64) -> u64 {
        let mut remaining = bytes;
        let exceeds_budget = |location: &EntryLocation| {
            let rest = remaining.checked_sub(u64::from(location.payload_len));
            remaining = rest.unwrap_or(0);
            rest.is_none()
        };
        let position = self.locations.iter().rposition(exceeds_budget);
        position.map_or(0, |position| self.first_index + position as u64)
    }

    /// Adds the entry at `index`, which follows the last one.
    pub(super) fn append(&mut self, index: u64, location: EntryLocation, usage: &mut SegmentUsage) {
        self.last = Some(LogPosition { term: location.term, index });
        if self.corruption.is_some() {
            return;
        }
        if self.locations.is_empty() {
            self.first_index = index;
        }
        debug_assert_eq!(index, self.first_index + self.locations.len() as u64);
        usage.add(&location);
        self.locations.push_back(location);
    }

    /// Prepends older entries, which must end directly before the current first entry.
    pub(super) fn prepend(
        &mut self,
        first_index: u64,
        locations: impl DoubleEndedIterator<Item = EntryLocation>,
        usage: &mut SegmentUsage,
    ) {
        for location in locations.rev() {
            usage.add(&location);
            self.locations.push_front(location);
        }
        self.first_index = first_index;
    }

    /// Updates the location of the entry at `index` after compaction has moved it.
    pub(super) fn relocate(
        &mut self,
        index: u64,
        location: EntryLocation,
        usage: &mut SegmentUsage,
    ) {
        let position =
            index.checked_sub(self.first_index).and_then(|position| usize::try_from(position).ok());
        if let Some(old) = position.and_then(|position| self.locations.get_mut(position)) {
            usage.remove(old);
            usage.add(&location);
            *old = location;
        }
    }

    /// Removes every entry after `last`.
    pub(super) fn truncate(&mut self, last: Option<LogPosition>, usage: &mut SegmentUsage) {
        let end = last.map_or(self.first_index, |last| last.index.saturating_add(1));
        let retained_count =
            usize::try_from(end.saturating_sub(self.first_index)).unwrap_or(usize::MAX);
        for location in self.locations.drain(retained_count.min(self.locations.len())..) {
            usage.remove(&location);
        }
        self.last = last.or(self.purged);
    }

    /// Removes all entries up to and including `up_to`.
    pub(super) fn purge(&mut self, up_to: LogPosition, usage: &mut SegmentUsage) {
        while self.first_index <= up_to.index
            && let Some(location) = self.locations.pop_front()
        {
            usage.remove(&location);
            self.first_index += 1;
        }
        self.purged = Some(up_to);
        self.last = self.last.filter(|last| last.index > up_to.index).or(Some(up_to));
    }

    /// Marks the group as corrupt and discards its entry locations. The group then rejects writes.
    pub(super) fn mark_corrupt(&mut self, corruption: Corruption, usage: &mut SegmentUsage) {
        self.corruption.get_or_insert(corruption);
        self.clear(usage);
    }

    /// Returns `true` if the Raft group's log has no missing entries between its last purged entry
    /// and its last entry.
    pub(super) fn is_complete(&self) -> bool {
        let first_unpurged = self.purged.map(|purged| purged.index.saturating_add(1));
        match self.first_index().zip(self.end_index()) {
            None => self.last == self.purged,
            Some((first_index, end)) => {
                first_unpurged
                    .map_or(first_index <= 1, |first_unpurged| first_index == first_unpurged)
                    && self.last.is_some_and(|last| last.index.saturating_add(1) == end)
            }
        }
    }

    /// Removes all entry locations, but keeps the vote and the purged and last positions.
    pub(super) fn clear(&mut self, usage: &mut SegmentUsage) {
        for location in self.locations.drain(..) {
            usage.remove(&location);
        }
    }

    /// Returns a summary of this Raft group's log, to be written at the start of a new segment.
    pub(super) fn summary(&self, group: GroupId) -> GroupSummary {
        GroupSummary {
            group: group.0,
            record_number: self.record_number,
            vote: self.vote.clone(),
            purged: self.purged,
            last: self.last,
            first_index: self.first_index().unwrap_or(0),
            entry_count: self.locations.len() as u64,
            is_corrupt: self.corruption.is_some(),
        }
    }
}
