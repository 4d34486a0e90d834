//! What of each group is written: the writer's view, in the order of the queue.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::{
    format::body::{ENTRY_HEADER_BYTES, GroupSummary},
    recovery::report::Corruption,
};
use crate::{GroupId, GroupLogState, LogPosition};

/// Where an entry lies on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryLocation {
    /// The segment's sequence number.
    pub(super) segment: u64,
    /// The term, so that positions need no read.
    pub(super) term: u64,
    /// Of the entry's header in the file.
    pub(super) offset: u32,
    /// Of the payload, as it is stored.
    pub(super) payload_len: u32,
    /// The storage key it is sealed with.
    pub(super) key_id: u32,
}

impl EntryLocation {
    /// The bytes the entry takes in its segment.
    pub(super) fn bytes(&self) -> u64 {
        ENTRY_HEADER_BYTES as u64 + u64::from(self.payload_len)
    }
}

/// How much of each segment lives, and of what each storage key has sealed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SegmentUsage {
    live_bytes: BTreeMap<u64, u64>,
    /// Living entries by key; none is zero.
    entries_by_key: BTreeMap<u32, u64>,
    total_live_bytes: u64,
}

impl SegmentUsage {
    /// The living bytes of `segment`.
    pub(super) fn live_bytes_in(&self, segment: u64) -> u64 {
        self.live_bytes.get(&segment).copied().unwrap_or(0)
    }

    /// The living bytes of all segments.
    pub(super) fn total_live_bytes(&self) -> u64 {
        self.total_live_bytes
    }

    /// Whether something lives that is sealed with a key before `key`, or not at all.
    pub(super) fn has_entries_with_older_key(&self, key_id: u32) -> bool {
        self.entries_by_key.first_key_value().is_some_and(|(oldest, _)| *oldest < key_id)
    }

    /// Forgets a segment that is gone.
    pub(super) fn remove_segment(&mut self, segment: u64) {
        assert_eq!(
            self.live_bytes.remove(&segment).unwrap_or(0),
            0,
            "a living segment is never removed"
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
            .expect("a slot was counted when it was added");
        *live_bytes -= location.bytes();
        self.total_live_bytes -= location.bytes();
        let count = self
            .entries_by_key
            .get_mut(&location.key_id)
            .expect("a slot was counted when it was added");
        *count -= 1;
        if *count == 0 {
            self.entries_by_key.remove(&location.key_id);
        }
    }
}

/// What of a group is written.
#[derive(Clone, Debug, Default)]
pub(super) struct WrittenGroup {
    /// The number of its last record.
    pub(super) record_number: u64,
    pub(super) vote: Option<Bytes>,
    pub(super) purged: Option<LogPosition>,
    pub(super) last: Option<LogPosition>,
    /// Why it takes no writes, if so. A damaged group has no slots.
    pub(super) corruption: Option<Corruption>,
    first_index: u64,
    locations: VecDeque<EntryLocation>,
}

impl WrittenGroup {
    /// The index of the first entry, where there is one.
    pub(super) fn first_index(&self) -> Option<u64> {
        (!self.locations.is_empty()).then_some(self.first_index)
    }

    /// The index after the last entry, where there is one.
    pub(super) fn end_index(&self) -> Option<u64> {
        (!self.locations.is_empty())
            .then(|| self.first_index.saturating_add(self.locations.len() as u64))
    }

    /// What the log holds of the group.
    pub(super) fn log_state(&self) -> GroupLogState {
        GroupLogState { vote: self.vote.clone(), purged: self.purged, last: self.last }
    }

    /// Where the entry at `index` lies.
    pub(super) fn location(&self, index: u64) -> Option<EntryLocation> {
        let position = usize::try_from(index.checked_sub(self.first_index)?).ok()?;
        self.locations.get(position).copied()
    }

    /// All entries, in order.
    pub(super) fn locations(&self) -> impl Iterator<Item = (u64, EntryLocation)> {
        (self.first_index..).zip(self.locations.iter().copied())
    }

    /// How many bytes the entries after `index` take.
    pub(super) fn bytes_after(&self, index: u64) -> u64 {
        let skip = index.saturating_add(1).saturating_sub(self.first_index);
        let skip = usize::try_from(skip).unwrap_or(usize::MAX);
        self.locations.iter().skip(skip).map(|location| u64::from(location.payload_len)).sum()
    }

    /// The index of the last entry that is not among the last `bytes` bytes; 0 where all are.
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

    /// Puts older entries, which end where the present ones begin, before them.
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

    /// The entry at `index` lies elsewhere now.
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
        while self.locations.len() > retained_count {
            usage.remove(&self.locations.pop_back().expect("it is longer than what is kept"));
        }
        self.last = last.or(self.purged);
    }

    /// Removes every entry up to `upto`.
    pub(super) fn purge(&mut self, up_to: LogPosition, usage: &mut SegmentUsage) {
        while !self.locations.is_empty() && self.first_index <= up_to.index {
            usage.remove(&self.locations.pop_front().expect("it is not empty"));
            self.first_index += 1;
        }
        self.purged = Some(up_to);
        self.last = self.last.filter(|last| last.index > up_to.index).or(Some(up_to));
    }

    /// Gives the group up: its entries are no longer looked at, and it takes no writes.
    pub(super) fn mark_corrupt(&mut self, corruption: Corruption, usage: &mut SegmentUsage) {
        self.corruption.get_or_insert(corruption);
        self.clear(usage);
    }

    /// Whether the entries are what lies between `purged` and `last`.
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

    /// Removes every entry, and leaves the rest.
    pub(super) fn clear(&mut self, usage: &mut SegmentUsage) {
        for location in self.locations.drain(..) {
            usage.remove(&location);
        }
    }

    /// The group as a state record tells it.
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
