//! Rebuilds each Raft group's state from log records, and detects which groups lost records. Replay
//! does no I/O.
//!
//! Each group numbers its records consecutively, so a lost record leaves a gap. The gap becomes
//! visible at the group's next record, or in the summary of all groups at the start of the next
//! segment.
//!
//! If the last segment is corrupt, there may be no such later record. A group without a record
//! after the corruption may have lost data, so it is marked corrupt too.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    path::{Path, PathBuf},
};

use bytes::Bytes;

use crate::{
    GroupId,
    encryption::KeyView,
    log::{
        config::LogExpectations,
        format::{
            LOG_GROUP, RECORD_HEADER_BYTES, RecordHeader, RecordKind,
            body::{self, EntryHeader, GroupSummary},
        },
        report::Corruption,
        segment::segment_path,
        segment_index,
        written_group::{EntryLocation, SegmentUsage, WrittenGroup},
    },
};

const REASON_MISSING_RECORDS: &str = "records of this group are missing";
const REASON_PREVIOUSLY_CORRUPT: &str =
    "this group's log was already found to be corrupt before this startup";
const REASON_MISSING_ENTRIES: &str = "log entries are missing";
const REASON_BEHIND_CHECKPOINT: &str =
    "the log has fewer records than the last checkpoint requires";
const REASON_UNREADABLE_TAIL: &str = "the log is unreadable after this group's last known record";
const REASON_MISSING_KEY: &str = "the storage key for this group's entries is missing";
const REASON_MALFORMED_BODY: &str = "a record's body is invalid for its type";

/// A record's segment sequence number and offset. Locations sort in log order.
pub(crate) type RecordLocation = (u64, u64);

/// A record's contents, read from either a segment or a segment index.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RecordData<'a> {
    /// The full record body from a segment.
    Body(&'a [u8]),
    /// The record's data from a segment index, which omits entry payloads.
    Indexed(&'a [u8]),
}

/// State of all groups after the records replayed so far.
#[derive(Debug, Default)]
pub(crate) struct Replay {
    corruptions: Vec<(RecordLocation, Corruption)>,
    /// Sequence number of the log's first segment, according to the most recent replayed record
    /// that stores this number.
    pub(crate) first_segment: u64,
    records: u64,
    groups: BTreeMap<GroupId, ReplayGroup>,
    usage: SegmentUsage,
    dir: PathBuf,
    /// Whether a state record (the summary of all groups at the start of a segment) has been
    /// replayed. The first such record defines which groups exist.
    has_state_record: bool,
}

#[derive(Debug, Default)]
struct ReplayGroup {
    written: WrittenGroup,
    /// Log indexes of entries whose original segment has been deleted. Compaction copied these
    /// entries first, so replay must find them in later records.
    pending_relocations: Range<u64>,
    relocated: BTreeMap<u64, EntryLocation>,
    last_record: RecordLocation,
}

/// Result of replaying the whole log.
#[derive(Debug, Default)]
pub(crate) struct ReplayOutput {
    /// The recovered state of each group.
    pub(crate) groups: BTreeMap<GroupId, WrittenGroup>,
    /// Live bytes per segment.
    pub(crate) usage: SegmentUsage,
    /// All corrupt locations found.
    pub(crate) corruptions: Vec<Corruption>,
    /// Number of groups with live entries whose storage key is missing.
    pub(crate) missing_keys: usize,
    /// Number of records replayed.
    pub(crate) records: u64,
}

impl Replay {
    /// Creates an empty replay state for the log in `dir`.
    pub(crate) fn new(dir: &Path) -> Replay {
        Replay { dir: dir.to_owned(), ..Replay::default() }
    }

    /// Records corruption at `location`.
    pub(crate) fn report_corruption(&mut self, location: RecordLocation, reason: &'static str) {
        let corruption = self.corruption_at(location, reason);
        self.corruptions.push((location, corruption));
    }

    /// Applies the record that starts at `location`.
    pub(crate) fn apply_record(
        &mut self,
        location: RecordLocation,
        header: &RecordHeader,
        data: RecordData<'_>,
    ) {
        self.records += 1;
        let applied = match header.kind {
            RecordKind::SyncMark => Some(()),
            RecordKind::Head => {
                body::decode_head(data.body()).map(|first| self.first_segment = first)
            }
            RecordKind::State => body::decode_state(data.body()).map(|(first, summaries)| {
                self.first_segment = first;
                self.apply_state_record(location, summaries);
            }),
            _ => self.apply_group_record(location, header, data),
        };
        if applied.is_none() {
            self.report_corruption(location, REASON_MALFORMED_BODY);
        }
    }

    /// Returns the current summary of every Raft group, to be written at the start of a new
    /// segment.
    pub(crate) fn summaries(&self) -> Vec<GroupSummary> {
        let summaries = self.groups.iter().map(|(id, group)| {
            let summary = group.written.summary(*id);
            match group.pending_relocations.is_empty() {
                true => summary,
                false => GroupSummary {
                    first_index: group.pending_relocations.start,
                    entry_count: summary.entry_count
                        + (group.pending_relocations.end - group.pending_relocations.start),
                    ..summary
                },
            }
        });
        summaries.collect()
    }

    /// Finishes the replay, and marks groups with missing records, entries or keys as corrupt.
    pub(crate) fn finish(mut self, expectations: &LogExpectations, keys: &KeyView) -> ReplayOutput {
        let mut usage = std::mem::take(&mut self.usage);
        let (mut groups, mut missing_keys) = (BTreeMap::new(), Vec::new());
        for (id, mut group) in self.groups {
            let location = group.last_record;
            let path = segment_path(&self.dir, location.0);
            if let Some((_, corruption)) =
                self.corruptions.iter().find(|(corrupt_at, _)| *corrupt_at > location)
            {
                group.written.mark_corrupt(
                    Corruption { reason: REASON_UNREADABLE_TAIL, ..corruption.clone() },
                    &mut usage,
                );
            } else if !group.merge_relocated(&mut usage) {
                let corruption =
                    Corruption { path, offset: location.1, reason: REASON_MISSING_ENTRIES };
                group.written.mark_corrupt(corruption, &mut usage);
            }
            let undecryptable = group
                .written
                .locations()
                .find(|(_, entry_location)| !keys.contains(entry_location.key_id));
            if let Some((_, entry_location)) = undecryptable {
                let path = segment_path(&self.dir, entry_location.segment);
                let corruption = Corruption {
                    path,
                    offset: u64::from(entry_location.offset),
                    reason: REASON_MISSING_KEY,
                };
                missing_keys.push(corruption.clone());
                group.written.mark_corrupt(corruption, &mut usage);
            }
            let min = expectations.min_records.get(&id);
            if min.is_some_and(|min| group.written.record_number < *min) {
                let corruption = Corruption {
                    path: self.dir.clone(),
                    offset: 0,
                    reason: REASON_BEHIND_CHECKPOINT,
                };
                group.written.mark_corrupt(corruption, &mut usage);
            }
            groups.insert(id, group.written);
        }
        let (records, count) = (self.records, missing_keys.len());
        let corruption = self
            .corruptions
            .into_iter()
            .map(|(_, corruption)| corruption)
            .chain(missing_keys)
            .collect();
        ReplayOutput { groups, usage, corruptions: corruption, missing_keys: count, records }
    }

    /// Adds `group` with an empty log if replay has not seen it yet. This is for groups that the
    /// node's other files or later log records refer to.
    pub(crate) fn ensure_group(&mut self, group: GroupId) {
        if group != LOG_GROUP {
            self.groups.entry(group).or_default();
        }
    }

    fn corruption_at(&self, location: RecordLocation, reason: &'static str) -> Corruption {
        Corruption { path: segment_path(&self.dir, location.0), offset: location.1, reason }
    }

    fn apply_state_record(&mut self, location: RecordLocation, summaries: Vec<GroupSummary>) {
        let missing = self.corruption_at(location, REASON_MISSING_RECORDS);
        let listed: BTreeSet<GroupId> = summaries.iter().map(GroupSummary::id).collect();
        for (_, group) in self.groups.iter_mut().filter(|(id, _)| !listed.contains(id)) {
            // This group is missing from the segment's summary of all groups, but replay saw no
            // record that deletes it. Records must have been lost.
            group.mark_corrupt(missing.clone(), &mut self.usage);
            group.last_record = location;
        }
        for summary in summaries {
            let is_first = !self.has_state_record && !self.groups.contains_key(&summary.id());
            let group = self.groups.entry(summary.id()).or_default();
            if is_first {
                group.pending_relocations =
                    summary.first_index..summary.first_index.saturating_add(summary.entry_count);
            } else if group.written.record_number != summary.record_number {
                group.mark_corrupt(missing.clone(), &mut self.usage);
            }
            if summary.is_corrupt {
                group.mark_corrupt(
                    Corruption { reason: REASON_PREVIOUSLY_CORRUPT, ..missing.clone() },
                    &mut self.usage,
                );
            }
            group.apply_summary(&summary);
            group.last_record = location;
        }
        self.has_state_record = true;
    }

    fn apply_group_record(
        &mut self,
        location: RecordLocation,
        header: &RecordHeader,
        data: RecordData<'_>,
    ) -> Option<()> {
        if header.group == LOG_GROUP {
            return None;
        }
        let corruption = |reason| Corruption {
            path: segment_path(&self.dir, location.0),
            offset: location.1,
            reason,
        };
        let group = self.groups.entry(header.group).or_default();
        if group.written.record_number.checked_add(1) != Some(header.record_number) {
            group.mark_corrupt(corruption(REASON_MISSING_RECORDS), &mut self.usage);
        }
        group.written.record_number = header.record_number;
        group.last_record = location;
        if header.kind == RecordKind::Drop {
            group.written.clear(&mut self.usage);
            self.groups.remove(&header.group);
            return Some(());
        }
        let applied = group.apply(location, header, data, &mut self.usage);
        if applied.is_none() {
            group.mark_corrupt(corruption(REASON_MALFORMED_BODY), &mut self.usage);
        }
        applied
    }
}

impl<'a> RecordData<'a> {
    /// Returns the body of a log record. Use this only for record types without Raft entries,
    /// because segment index files omit entry payloads.
    fn body(self) -> &'a [u8] {
        match self {
            RecordData::Body(body) | RecordData::Indexed(body) => body,
        }
    }

    /// Decodes the record's entry headers. `key_id` is the key id in the record's header.
    fn entries(self, key_id: u32) -> Option<Vec<EntryHeader>> {
        match self {
            RecordData::Body(body) => body::decode_entry_headers(body),
            RecordData::Indexed(data) => segment_index::decode_entry_headers(data, key_id),
        }
    }
}

impl ReplayGroup {
    fn mark_corrupt(&mut self, corruption: Corruption, usage: &mut SegmentUsage) {
        self.written.mark_corrupt(corruption, usage);
        self.relocated.clear();
        self.pending_relocations = 0..0;
    }

    /// Copies the group's vote, record number, and purged and last positions from `summary`. The
    /// disk locations of entries are unchanged, because a summary does not contain them.
    fn apply_summary(&mut self, summary: &GroupSummary) {
        self.written.record_number = summary.record_number;
        self.written.vote = summary.vote.clone();
        self.written.purged = summary.purged;
        self.written.last = summary.last;
    }

    fn apply(
        &mut self,
        location: RecordLocation,
        header: &RecordHeader,
        data: RecordData<'_>,
        usage: &mut SegmentUsage,
    ) -> Option<()> {
        match header.kind {
            RecordKind::Vote => self.written.vote = Some(Bytes::copy_from_slice(data.body())),
            RecordKind::Entries => {
                for entry in data.entries(header.key_id)? {
                    self.append(entry, entry_location(location, &entry)?, usage)?;
                }
            }
            RecordKind::Relocated => {
                for entry in data.entries(header.key_id)? {
                    self.relocate(entry, entry_location(location, &entry)?, usage);
                }
            }
            RecordKind::Truncate => {
                let last = body::decode_truncate(data.body())?;
                let end = last
                    .map_or(self.pending_relocations.start, |last| last.index.saturating_add(1));
                self.pending_relocations.end = self.pending_relocations.end.min(end);
                self.relocated.split_off(&end);
                self.written.truncate(last, usage);
            }
            RecordKind::Purge => {
                let up_to = body::decode_position(data.body())?;
                let start = up_to.index.saturating_add(1);
                self.pending_relocations.start = self.pending_relocations.start.max(start);
                self.relocated = self.relocated.split_off(&start);
                self.written.purge(up_to, usage);
            }
            RecordKind::Drop | RecordKind::State | RecordKind::Head | RecordKind::SyncMark => {
                return None;
            }
        }
        Some(())
    }

    fn append(
        &mut self,
        entry: EntryHeader,
        location: EntryLocation,
        usage: &mut SegmentUsage,
    ) -> Option<()> {
        let index = entry.position.index;
        let is_next = match self.written.last {
            Some(last) => last.index.checked_add(1) == Some(index),
            None => index <= 1,
        };
        // Also check that the new entry follows the entries replayed so far. `last` is not enough,
        // because a group summary in the log may have overwritten it.
        let is_adjacent = self.written.end_index().is_none_or(|end| end == index);
        let is_contiguous = self.written.corruption.is_some() || (is_next && is_adjacent);
        is_contiguous.then(|| self.written.append(index, location, usage))
    }

    fn relocate(&mut self, entry: EntryHeader, location: EntryLocation, usage: &mut SegmentUsage) {
        let index = entry.position.index;
        if self.pending_relocations.contains(&index) {
            self.relocated.insert(index, location);
        } else if self.written.location(index).is_some_and(|old| old.term == location.term) {
            self.written.relocate(index, location, usage);
        }
    }

    /// Adds the entries that compaction copied from deleted segments to the front of the group's
    /// log. Returns `false` if the log still has missing entries.
    fn merge_relocated(&mut self, usage: &mut SegmentUsage) -> bool {
        if self.written.corruption.is_some() {
            return true;
        }
        if !self.pending_relocations.is_empty() {
            let is_complete = self.relocated.len() as u64
                == self.pending_relocations.end - self.pending_relocations.start
                && self
                    .written
                    .first_index()
                    .is_none_or(|first| first == self.pending_relocations.end);
            if !is_complete {
                return false;
            }
            let relocated = std::mem::take(&mut self.relocated);
            self.written.prepend(self.pending_relocations.start, relocated.into_values(), usage);
        }
        self.written.is_complete()
    }
}

fn entry_location(location: RecordLocation, entry: &EntryHeader) -> Option<EntryLocation> {
    let offset = location.1 + RECORD_HEADER_BYTES as u64 + entry.offset as u64;
    Some(EntryLocation {
        segment: location.0,
        term: entry.position.term,
        offset: u32::try_from(offset).ok()?,
        payload_len: u32::try_from(entry.payload_len).ok()?,
        key_id: entry.key_id,
    })
}
