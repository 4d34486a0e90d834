//! Log scrubbing: verifies all segments in the background to find corruption before the data is
//! needed.
//!
//! The record checksums show which bytes are corrupt. To show which Raft groups lost records, each
//! group numbers its records consecutively. The scrubber detects a missing number in one of these
//! places:
//!
//! - The group's next record.
//! - The summary of all groups at the start of the next segment.
//! - The writer thread's counters, at the end of the log.
//!
//! A group that was deleted after it lost a record is not marked as corrupt.

use std::{collections::BTreeMap, io::ErrorKind, sync::Arc};

use super::{
    disk::DiskFile,
    format::{
        CrcChain, LOG_GROUP, RECORD_ALIGNMENT, RECORD_HEADER_BYTES, Record, RecordKind,
        SEGMENT_HEADER_BYTES, SegmentHeader, body, decode_record, peek_record_len, u32_at,
    },
    report::Corruption,
    segment::segment_path,
    shared::Shared,
};
use crate::{Error, GroupId, ScrubStep, error::io_error, metrics};

const REASON_CORRUPT: &str = "synced log data is corrupt";

/// State of a log scrub in progress.
#[derive(Default)]
pub(super) struct LogScrubber {
    /// Sequence number of the last log segment whose checksums the scrubber has completely
    /// verified.
    last_completed: u64,
    current: Option<SegmentCursor>,
    groups: GroupTracker,
}

/// Detects lost log records while the log is verified in the background. Each Raft group numbers
/// its records consecutively, so a skipped number reveals a lost record.
#[derive(Default)]
struct GroupTracker {
    /// For each Raft group, the number of the last log record that the scrubber has seen. `None`
    /// until the scrubber has read the initial numbers from the start of a segment.
    record_numbers: Option<RecordNumbers>,
    /// Raft groups that lost log records, each with the sequence number of the segment where the
    /// loss was detected.
    affected: BTreeMap<GroupId, u64>,
}

type RecordNumbers = BTreeMap<GroupId, u64>;

/// The scrubber's position within one segment.
struct SegmentCursor {
    sequence: u64,
    file: Arc<dyn DiskFile>,
    /// Byte offset at which the scrubber stops reading this log segment. The segment was synced up
    /// to this offset when the scrubber began to read it.
    limit: u64,
    offset: u64,
    chain: Option<CrcChain>,
    /// Whether the bytes before the cursor are corrupt. The next valid record then restarts the
    /// checksum chain.
    is_in_gap: bool,
    /// Byte offset of the first corrupt data that the scrubber found in this log segment, if any.
    first_corrupt_offset: Option<u64>,
    /// For each Raft group, the number of its last log record before the byte offset `limit`. If
    /// the scrubber finds a different number, the group has lost records. This is set only for the
    /// segment that the log is currently writing.
    record_numbers: Option<RecordNumbers>,
}

impl LogScrubber {
    /// Scrubs about `max_bytes` more bytes. Groups that lost records are marked corrupt and reject
    /// further writes.
    pub(super) fn step(&mut self, shared: &Shared, max_bytes: usize) -> Result<ScrubStep, Error> {
        let mut cursor = match self.current.take() {
            Some(cursor) => cursor,
            None => match self.next_segment(shared) {
                Some(cursor) => cursor,
                None => {
                    *self = Self::default();
                    return Ok(ScrubStep { is_last: true, ..ScrubStep::default() });
                }
            },
        };
        // After an error, the segment is read again from its start, whose numbers are older.
        let read = cursor.read(shared, max_bytes, &mut self.groups);
        let bytes_read = read.inspect_err(|_| self.groups.record_numbers = None)?;
        let mut step = ScrubStep { bytes: bytes_read, ..ScrubStep::default() };
        if cursor.offset < cursor.limit {
            self.current = Some(cursor);
            return Ok(step);
        }
        step.corruptions = u32::from(cursor.first_corrupt_offset.is_some());
        step.is_last = cursor.record_numbers.is_some();
        self.last_completed = cursor.sequence;
        cursor.finish(shared, &mut self.groups);
        if step.is_last {
            std::mem::take(self).groups.mark_affected_corrupt(shared);
        }
        Ok(step)
    }

    /// Returns a cursor for the next segment to scrub, if any.
    fn next_segment(&mut self, shared: &Shared) -> Option<SegmentCursor> {
        let inner = shared.inner.lock();
        let (sequence, segment) = inner.segments.range(self.last_completed + 1..).next()?;
        let is_active = inner.segments.last_key_value().map(|(last, _)| last) == Some(sequence);
        if *sequence != self.last_completed + 1 {
            // Forget the record numbers tracked so far, because log segments were deleted before
            // the scrubber could read them. Otherwise the records in those segments would appear to
            // be lost.
            self.groups.record_numbers = None;
        }
        let written =
            || inner.written.iter().map(|(group, written)| (*group, written.record_number));
        Some(SegmentCursor {
            sequence: *sequence,
            file: Arc::clone(&segment.file),
            limit: segment.bytes,
            offset: 0,
            chain: None,
            is_in_gap: false,
            first_corrupt_offset: None,
            record_numbers: is_active.then(|| written().collect()),
        })
    }
}

impl SegmentCursor {
    /// Reads the next part of this log segment and verifies its checksums. Returns the number of
    /// bytes read.
    fn read(
        &mut self,
        shared: &Shared,
        max_bytes: usize,
        groups: &mut GroupTracker,
    ) -> Result<u64, Error> {
        shared.check_segment(self.sequence, |path| self.file.check_path(path))?;
        let remaining = usize::try_from(self.limit - self.offset).unwrap_or(usize::MAX);
        let mut read_len = max_bytes.max(SEGMENT_HEADER_BYTES + RECORD_HEADER_BYTES).min(remaining);
        let mut bytes = self.bytes(shared, read_len)?;
        let first = if self.offset == 0 { SEGMENT_HEADER_BYTES } else { 0 };
        let record_end =
            peek_record_len(&bytes, first).map_or(0, |record_len| record_len.saturating_add(first));
        if record_end > bytes.len() && record_end <= remaining {
            // The next log record is larger than the read limit `max_bytes`. Exceed the limit to
            // read the whole record, because it can only be verified as a whole.
            read_len = record_end;
            bytes = self.bytes(shared, read_len)?;
        }
        if bytes.len() < read_len {
            self.report_corruption(shared, self.offset + bytes.len() as u64);
        }
        if self.offset == 0 {
            match SegmentHeader::decode(&bytes) {
                Ok(header) if header.sequence == self.sequence => {
                    self.chain = Some(CrcChain::new(&header));
                }
                _ => self.report_corruption(shared, 0),
            }
        }
        let end = self.offset + read_len as u64;
        let Some(chain) = self.chain else {
            // Skip this segment, because its records cannot be verified without a valid segment
            // header. `finish` then assumes that every Raft group with entries in this segment has
            // lost records.
            self.offset = self.limit;
            return Ok(bytes.len() as u64);
        };
        let parsed = self.parse(shared, &bytes, chain, groups);
        // Continue the next scrub step at `parsed`, so that it reads again any record that was only
        // partly in the buffer. If the read reached the end of the segment, mark the segment as
        // finished instead.
        let is_end = end == self.limit || bytes.len() < read_len;
        self.offset = if is_end { self.limit } else { parsed };
        Ok(bytes.len() as u64)
    }

    /// Verifies the checksums of the log records in `bytes`, which were read from the segment at
    /// `self.offset`. Returns the segment offset for the next read.
    fn parse(
        &mut self,
        shared: &Shared,
        bytes: &[u8],
        mut chain: CrcChain,
        groups: &mut GroupTracker,
    ) -> u64 {
        let base = self.offset;
        let is_last = base + bytes.len() as u64 >= self.limit;
        let mut offset = if base == 0 { SEGMENT_HEADER_BYTES } else { 0 };
        while offset < bytes.len() {
            let found = decode_record(bytes, offset, chain.seed)
                .filter(|next| self.is_in_gap || next.previous_crc == chain.last_crc);
            if let Some(record) = found {
                self.is_in_gap = false;
                chain.last_crc = record.crc;
                offset = record.next_offset;
                groups.record(self.sequence, &record);
                continue;
            }
            let is_partial =
                peek_record_len(bytes, offset).is_none_or(|record| record > bytes.len() - offset);
            let has_valid_magic = bytes.len() - offset < RECORD_HEADER_BYTES
                || u32_at(bytes, offset) == super::format::RECORD_MAGIC ^ chain.seed;
            if !is_last && offset > 0 && is_partial && has_valid_magic {
                break;
            }
            self.report_corruption(shared, base + offset as u64);
            self.is_in_gap = true;
            offset += RECORD_ALIGNMENT;
        }
        self.chain = Some(chain);
        base + offset as u64
    }

    /// Determines which Raft groups lost log records. Call this after the scrubber has read the
    /// whole segment.
    fn finish(self, shared: &Shared, groups: &mut GroupTracker) {
        if let Some(record_numbers) = &self.record_numbers {
            groups.compare(self.sequence, record_numbers);
        }
        if self.first_corrupt_offset.is_some()
            && (self.chain.is_none() || groups.record_numbers.is_none())
        {
            // The segment is corrupt, and the scrubber cannot tell which Raft groups the corrupt
            // records belonged to. To be safe, assume a loss for every group that still has entries
            // in this segment.
            let inner = shared.inner.lock();
            let mut resident = inner.written.iter().filter(|(_, written)| {
                written.locations().any(|(_, location)| location.segment == self.sequence)
            });
            let affected = resident.by_ref().map(|(group, _)| (*group, self.sequence));
            groups.affected.extend(affected);
        }
    }

    fn report_corruption(&mut self, shared: &Shared, offset: u64) {
        if self.first_corrupt_offset.is_some() {
            return;
        }
        let path = segment_path(&shared.config.dir, self.sequence);
        tracing::error!(path = %path.display(), offset, "log is corrupt, check the disk");
        metrics::log_corruption_found();
        shared.inner.lock().mark_segment_corrupt(self.sequence);
        shared.work_available.notify_one();
        self.first_corrupt_offset = Some(offset);
    }

    /// Reads the next `len` bytes from disk, bypassing the page cache. Returns fewer if the file is
    /// shorter.
    fn bytes(&self, shared: &Shared, len: usize) -> Result<Vec<u8>, Error> {
        let path = || segment_path(&shared.config.dir, self.sequence);
        let mut bytes = vec![0; len];
        self.file.drop_page_cache(self.offset, len as u64);
        match self.file.read_at(&mut bytes, self.offset) {
            Ok(()) => Ok(bytes),
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                let available =
                    self.file.len().map_err(|error| io_error("read", &path(), error))?;
                let available = available.saturating_sub(self.offset).min(len as u64);
                bytes.truncate(usize::try_from(available).unwrap_or(0));
                let result = self.file.read_at(&mut bytes, self.offset);
                result.map_err(|error| io_error("read", &path(), error))?;
                Ok(bytes)
            }
            Err(error) => Err(io_error("read", &path(), error)),
        }
    }
}

impl GroupTracker {
    /// Updates the last known record number of each Raft group from a valid log record. If a number
    /// was skipped, notes that the group lost records.
    fn record(&mut self, segment: u64, record: &Record<'_>) {
        let (kind, group) = (record.header.kind, record.header.group);
        if kind == RecordKind::State {
            let Some((_, summaries)) = body::decode_state(record.body) else { return };
            let expected =
                summaries.iter().map(|summary| (summary.id(), summary.record_number)).collect();
            self.compare(segment, &expected);
            self.record_numbers = Some(expected);
            return;
        }
        if kind == RecordKind::Drop {
            self.affected.remove(&group);
            self.record_numbers.as_mut().and_then(|record_numbers| record_numbers.remove(&group));
            return;
        }
        let Some(record_numbers) = self.record_numbers.as_mut().filter(|_| group != LOG_GROUP)
        else {
            return;
        };
        let previous = record_numbers.insert(group, record.header.record_number).unwrap_or(0);
        if previous.checked_add(1) != Some(record.header.record_number) {
            self.affected.insert(group, segment);
        }
    }

    /// Compares each Raft group's last seen record number with the number in `expected`. If the
    /// numbers differ, adds the group to the groups that lost log records.
    fn compare(&mut self, segment: u64, expected: &RecordNumbers) {
        let Some(actual) = &self.record_numbers else { return };
        for (group, number) in expected {
            if actual.get(group).copied().unwrap_or(0) != *number {
                self.affected.insert(*group, segment);
            }
        }
    }

    /// Marks the groups that lost records as corrupt, so that they reject writes.
    fn mark_affected_corrupt(self, shared: &Shared) {
        let mut inner = shared.inner.lock();
        for (group, segment) in self.affected {
            let path = segment_path(&shared.config.dir, segment);
            // Ignore the corruption if the segment was deleted after the scrubber read it. The
            // corruption is then harmless, because a segment is deleted only when none of its
            // entries are needed.
            let segment_exists = inner.segments.contains_key(&segment);
            if segment_exists
                && inner.written.contains_key(&group)
                && inner.corruption(group).is_none()
            {
                inner.mark_group_corrupt(
                    group,
                    segment,
                    &Corruption { path, offset: 0, reason: REASON_CORRUPT },
                );
            }
        }
    }
}
