//! Log scrubbing: verifies all segments in the background to find corruption before the data is
//! needed.
//!
//! The checksum chain locates corrupt bytes, and per-group record numbers identify the groups that
//! lost records. A gap shows in the group's next record, the next segment's state record, or the
//! writer's state at the end of the log. Groups that were dropped afterward are not affected.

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

/// Tracks each group's record numbers during a scrub to detect lost records.
#[derive(Default)]
struct GroupTracker {
    /// The record number of each Raft group's last log record. `None` until the scrubber has read
    /// the summary of all groups at the start of a segment.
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
    /// Byte offset at which the scrubber stops reading this log segment. This is the segment's
    /// synced length at the time the scrubber started on it.
    limit: u64,
    offset: u64,
    chain: Option<CrcChain>,
    /// Byte offset of the first corrupt data that the scrubber found in this log segment, if any.
    first_corrupt_offset: Option<u64>,
    /// The record number that each Raft group must have reached when the scrubber arrives at
    /// `limit`. Set only for the segment that is currently being written.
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
        let bytes_read = cursor.read(shared, max_bytes, &mut self.groups)?;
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
            // Log segments were deleted since the last scrub step. The scrubber has missed their
            // records, so forget the record numbers that it tracked for each group.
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
            first_corrupt_offset: None,
            record_numbers: is_active.then(|| written().collect()),
        })
    }
}

impl SegmentCursor {
    /// Reads and verifies the next part of the segment. Returns the number of bytes read.
    fn read(
        &mut self,
        shared: &Shared,
        max_bytes: usize,
        groups: &mut GroupTracker,
    ) -> Result<u64, Error> {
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
            // The segment header is corrupt, so none of the segment's records can be verified. Skip
            // the segment. `finish` then notes every group with entries in it as having lost
            // records.
            self.offset = self.limit;
            return Ok(bytes.len() as u64);
        };
        let parsed = self.parse(shared, &bytes, chain, groups);
        // If the buffer ends in the middle of a log record, the next scrub step reads that record
        // again from its start. At the end of the segment, there is no next step.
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
                .filter(|next| next.previous_crc == chain.last_crc);
            if let Some(record) = found {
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
            let last = bytes.len().saturating_sub(RECORD_HEADER_BYTES);
            let next =
                (offset + RECORD_ALIGNMENT..=last).step_by(RECORD_ALIGNMENT).find_map(|offset| {
                    decode_record(bytes, offset, chain.seed).map(|record| (offset, record))
                });
            match next {
                Some((found, record)) => {
                    chain.last_crc = record.previous_crc;
                    offset = found;
                }
                // No valid record follows the corruption in this buffer. The buffer may end in the
                // middle of a record, so the next step reads its last bytes again.
                None => {
                    offset = if is_last {
                        bytes.len()
                    } else {
                        last.max(offset + RECORD_ALIGNMENT) / RECORD_ALIGNMENT * RECORD_ALIGNMENT
                    };
                    break;
                }
            }
        }
        self.chain = Some(chain);
        base + offset as u64
    }

    /// Determines which groups lost records, once the whole segment has been read.
    fn finish(self, shared: &Shared, groups: &mut GroupTracker) {
        if let Some(record_numbers) = &self.record_numbers {
            groups.compare(self.sequence, record_numbers);
        }
        if self.first_corrupt_offset.is_some()
            && (self.chain.is_none() || groups.record_numbers.is_none())
        {
            // The scrubber cannot tell which groups owned the corrupt records. Assume that every
            // group that still has entries in this segment lost records.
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
        tracing::error!(path = %path.display(), offset, "log segment is corrupt, check the disk");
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

    /// Notes that a Raft group lost log records if the last record number that the scrubber saw
    /// differs from the number in `expected`.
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
            // Ignore corruption in a segment that has been deleted in the meantime, because only
            // segments without needed entries are deleted.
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
