//! Rebuilds each Raft group's state from log records, and detects which groups lost records. Replay
//! does no I/O.
//!
//! Each group numbers its records consecutively, so a skipped number reveals a lost record. Replay
//! notices the skipped number at the group's next record, or in the summary of all groups at the
//! start of the next segment.
//!
//! If the last segment is corrupt, a group may have no later record that would reveal a loss. Every
//! group without a record after the corrupt data is therefore marked corrupt too.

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

const REASON_MISSING_RECORDS: &str = "log records of this Raft group are missing";
const REASON_PREVIOUSLY_CORRUPT: &str =
    "this group's log was already found to be corrupt before this startup";
const REASON_MISSING_ENTRIES: &str = "log entries are missing";
const REASON_BEHIND_CHECKPOINT: &str =
    "the Raft log has fewer records than it had at the last checkpoint, so records were lost";
const REASON_UNREADABLE_TAIL: &str = "the log is unreadable after this Raft group's last \
     known record, so the group may have lost later records";
/// The [`Corruption::reason`] of log entries whose storage key is missing.
const REASON_MISSING_KEY: &str = "the storage key for this group's entries is missing";
const REASON_MALFORMED_BODY: &str = "a record's body is invalid for its type";

/// Location of a log record: the sequence number of its segment, and its byte offset in that
/// segment. An earlier record has a smaller location.
pub(crate) type RecordLocation = (u64, u64);

/// A record's contents, read from either a segment or a segment index.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RecordData<'a> {
    /// The complete body of a log record, as read from a segment file.
    Body(&'a [u8]),
    /// The body of a log record without the payloads of its Raft entries, as read from a segment's
    /// index file.
    Indexed(&'a [u8]),
}

/// The log state of all Raft groups, rebuilt from the log records that recovery has replayed so
/// far.
#[derive(Debug, Default)]
pub(crate) struct Replay {
    corruptions: Vec<(RecordLocation, Corruption)>,
    /// Sequence number of the segment with which the log should start. Replay updates this value
    /// whenever a log record names the first segment.
    pub(crate) first_segment: u64,
    records: u64,
    groups: BTreeMap<GroupId, ReplayGroup>,
    usage: SegmentUsage,
    dir: PathBuf,
    /// Whether replay has seen a state record yet. A state record is the summary of all Raft groups
    /// at the start of a segment. The first state record tells replay which groups exist.
    has_state_record: bool,
}

#[derive(Debug, Default)]
struct ReplayGroup {
    written: WrittenGroup,
    /// Log indexes of the entries that replay still has to find. Their original segment was deleted
    /// after compaction copied them, so the copies must be in later log records.
    pending_relocations: Range<u64>,
    relocated: BTreeMap<u64, EntryLocation>,
    last_record: RecordLocation,
}

/// Result of replaying all Raft log records at startup.
#[derive(Debug, Default)]
pub(crate) struct ReplayOutput {
    /// The recovered state of each group.
    pub(crate) groups: BTreeMap<GroupId, WrittenGroup>,
    /// Number of bytes in each log segment that belong to entries that are still needed.
    pub(crate) usage: SegmentUsage,
    /// All corrupt locations found.
    pub(crate) corruptions: Vec<Corruption>,
    /// Number of records replayed.
    pub(crate) records: u64,
}

impl Replay {
    /// Creates the state for replaying the Raft log in `dir`, before any record has been read.
    pub(crate) fn new(dir: &Path) -> Replay {
        Replay { dir: dir.to_owned(), ..Replay::default() }
    }

    /// Adds `location` and `reason` to the list of corrupt places that were found in the log.
    pub(crate) fn report_corruption(&mut self, location: RecordLocation, reason: &'static str) {
        let corruption = self.corruption_at(location, reason);
        self.corruptions.push((location, corruption));
    }

    /// Updates the replayed state of the Raft groups with the log record that starts at `location`.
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

    /// Finishes replaying the log. Marks a Raft group as corrupt if any of its log records, entries
    /// or storage keys are missing.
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
        let corruption = self
            .corruptions
            .into_iter()
            .map(|(_, corruption)| corruption)
            .chain(missing_keys)
            .collect();
        ReplayOutput { groups, usage, corruptions: corruption, records: self.records }
    }

    /// Adds `group` with an empty log, unless replay already knows the group. Call this for a group
    /// that must exist because a checkpoint or a later log record refers to it.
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
            // Mark the Raft group as corrupt, because it must have lost records. The group is
            // missing from this segment's summary of all groups, although no earlier record deleted
            // the group.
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
    /// Returns the body of a log record. Do not use this for records that contain Raft entries,
    /// because their body is incomplete if it came from a segment's index file.
    fn body(self) -> &'a [u8] {
        match self {
            RecordData::Body(body) | RecordData::Indexed(body) => body,
        }
    }

    /// Decodes the headers of the Raft entries in this log record. `key_id` is the id of the
    /// storage key that encrypts the record.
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

    /// Copies the Raft group's state from `summary`: the vote, the record number, the last purged
    /// entry and the last entry. Leaves the disk locations of entries unchanged, because a summary
    /// does not contain them.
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
        // Also check that the new entry directly follows the entries replayed so far. Comparing
        // with `self.written.last` is not enough, because replay also sets that field from the
        // summary at the start of each segment.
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

    /// Completes the Raft group's log with its oldest entries, which compaction had copied out of
    /// segments that are now deleted. Returns `false` if the log still has missing entries.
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
