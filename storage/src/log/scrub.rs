//! Reads all segments slowly, record by record, to find damage before anybody needs the bytes.
//!
//! The chain of checksums tells where bytes are not what was written; the groups' record numbers
//! tell who lost something there: the next record of the group misses it, or the next segment's
//! state record, or at the end of the log what the writer knows. A group that was dropped since has
//! lost nothing.

use std::{collections::BTreeMap, io::ErrorKind, sync::Arc};

use super::{
    disk::DiskFile,
    format::{
        CrcChain, LOG_GROUP, RECORD_ALIGNMENT, RECORD_HEADER_BYTES, Record, RecordKind,
        SEGMENT_HEADER_BYTES, SegmentHeader, body, decode_record, peek_record_len, u32_at,
    },
    recovery::{replay::segment_path, report::Corruption},
    shared::Shared,
};
use crate::{Error, GroupId, ScrubStep, error::io_error, metrics};

const REASON_CORRUPT: &str = "bytes that were durable are unsound";

/// A scrub that is under way.
#[derive(Default)]
pub(super) struct LogScrubber {
    /// The last segment that was read to its end.
    last_completed: u64,
    current: Option<SegmentCursor>,
    groups: GroupTracker,
}

/// What the records read so far tell of the groups.
#[derive(Default)]
struct GroupTracker {
    /// The number of each group's last record; none where reading begins.
    record_numbers: Option<RecordNumbers>,
    /// Who lost something, and in which segment.
    affected: BTreeMap<GroupId, u64>,
}

type RecordNumbers = BTreeMap<GroupId, u64>;

/// The segment being read.
struct SegmentCursor {
    sequence: u64,
    file: Arc<dyn DiskFile>,
    /// How much of it was durable when reading it began.
    limit: u64,
    offset: u64,
    chain: Option<CrcChain>,
    /// Where it is unsound first.
    first_corrupt_offset: Option<u64>,
    /// For the segment that is written to: the numbers there must be at the limit.
    record_numbers: Option<RecordNumbers>,
}

impl LogScrubber {
    /// Reads on, about `bytes_max` bytes. Groups that lost something take no writes from then on.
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

    /// The next segment there is.
    fn next_segment(&mut self, shared: &Shared) -> Option<SegmentCursor> {
        let inner = shared.inner.lock();
        let (sequence, segment) = inner.segments.range(self.last_completed + 1..).next()?;
        let is_active = inner.segments.last_key_value().map(|(last, _)| last) == Some(sequence);
        if *sequence != self.last_completed + 1 {
            // Segments between went: nothing is known of the numbers.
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
    /// Reads a part, record by record; answers how many bytes it read.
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
            // One record that is larger than a part.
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
            // Without a header no record can be told: whoever had records here finds out below.
            self.offset = self.limit;
            return Ok(bytes.len() as u64);
        };
        let parsed = self.parse(shared, &bytes, chain, groups);
        // What is left of a record goes with the next part, unless there is no next one.
        let is_end = end == self.limit || bytes.len() < read_len;
        self.offset = if is_end { self.limit } else { parsed };
        Ok(bytes.len() as u64)
    }

    /// Takes the records in `bytes`, which stand at `self.at`; answers where the next part begins.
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
                // A record that begins near the end of this part may be cut by it.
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

    /// After the last record.
    fn finish(self, shared: &Shared, groups: &mut GroupTracker) {
        if let Some(record_numbers) = &self.record_numbers {
            groups.compare(self.sequence, record_numbers);
        }
        if self.first_corrupt_offset.is_some()
            && (self.chain.is_none() || groups.record_numbers.is_none())
        {
            // Who had which records here cannot be told: all that live here are given up.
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
        tracing::error!(path = %path.display(), offset, "the log is damaged; check this disk");
        metrics::log_corruption_found();
        shared.inner.lock().mark_segment_corrupt(self.sequence);
        shared.work_available.notify_one();
        self.first_corrupt_offset = Some(offset);
    }

    /// The next bytes as they are on the disk; fewer where the file is shorter.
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
    /// Follows the groups' numbers through a sound record.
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

    /// All groups of `told` must be there as it says.
    fn compare(&mut self, segment: u64, expected: &RecordNumbers) {
        let Some(actual) = &self.record_numbers else { return };
        for (group, number) in expected {
            if actual.get(group).copied().unwrap_or(0) != *number {
                self.affected.insert(*group, segment);
            }
        }
    }

    /// Those who lost something take no writes from now on.
    fn mark_affected_corrupt(self, shared: &Shared) {
        let mut inner = shared.inner.lock();
        for (group, segment) in self.affected {
            let path = segment_path(&shared.config.dir, segment);
            // A segment that is gone held nothing that counts.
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
