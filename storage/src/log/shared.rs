//! What callers, writer and reader share: one lock, held for short and never across I/O.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    sync::Arc,
    thread::ThreadId,
};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::{
    config::SegmentLogConfig,
    disk::DiskFile,
    format::{
        LOG_GROUP, RECORD_HEADER_BYTES, align_up,
        body::{self, ENTRIES_HEADER_BYTES, ENTRY_HEADER_BYTES},
    },
    recovery::report::Corruption,
    segment::Segment,
    sync_watermark::SyncWatermark,
    visible_group::VisibleGroup,
    written_group::{EntryLocation, SegmentUsage, WrittenGroup},
};
use crate::{
    Error, GroupId, LogEntry, LogPosition, StoreHealth, WriteCallback,
    encryption::{EncryptedStore, Encryptor, KeyView, ReencryptProgress},
    metrics,
};

/// What a write asks for.
#[derive(Debug)]
pub(super) enum WriteOp {
    Append(Vec<LogEntry>),
    Vote(Bytes),
    /// To this last position.
    Truncate(Option<LogPosition>),
    Purge(LogPosition),
    Drop,
    /// Nothing to write: its callback keeps its turn.
    Noop,
    /// Writes no record, but makes an idle writer sync. See [`crate::LogStore::probe`].
    Probe,
}

/// A queued write.
pub(super) struct QueuedWrite {
    pub(super) group: GroupId,
    pub(super) op: WriteOp,
    pub(super) bytes: usize,
    pub(super) write_id: u64,
    pub(super) done: WriteCallback,
}

/// What becomes of a write to a damaged group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OnCorruption {
    Reject,
    Accept,
}

/// Whether the log takes calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Open,
    /// Queued writes are being finished.
    Closing,
    Closed,
}

/// What the writer is doing, so that callers wake it only where that helps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriterState {
    Busy,
    /// For any write.
    Idle,
    /// For the next sync to be due.
    Lingering,
}

/// Everything behind the lock.
pub(super) struct Inner {
    pub(super) visible: BTreeMap<GroupId, VisibleGroup>,
    pub(super) written: BTreeMap<GroupId, WrittenGroup>,
    pub(super) usage: SegmentUsage,
    pub(super) segments: BTreeMap<u64, Segment>,
    pub(super) queue: VecDeque<QueuedWrite>,
    pub(super) queue_bytes: usize,
    pub(super) last_write_id: u64,
    pub(super) phase: Phase,
    pub(super) failure: Option<Error>,
    pub(super) writer_state: WriterState,
    /// Segments that turned out unsound and have not lost their outlines for it yet.
    pub(super) corrupt_segments: BTreeSet<u64>,
    /// The segment that is written to turned out unsound. The next one is to begin, which tells how many records
    /// each group has: an open could not tell who had some behind the damage.
    pub(super) needs_roll: bool,
    /// What is sealed with an earlier key is to be moved.
    pub(super) reencrypt_below: u32,
    pub(super) writer_thread: Option<ThreadId>,
}

/// The lock and its signals.
pub(super) struct Shared {
    pub(super) config: SegmentLogConfig,
    pub(super) inner: Mutex<Inner>,
    /// There is work, or the log closes.
    pub(super) work_available: Condvar,
    /// There is room in the queue, or the log failed or closes.
    pub(super) queue_not_full: Condvar,
    /// How far the log is synced.
    pub(super) watermark: SyncWatermark,
}

/// A part of a file that holds entries of one read, and the entries' places in it.
pub(super) struct ReadSpan {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) segment: u64,
    pub(super) start: u64,
    pub(super) bytes: u64,
    pub(super) entries: Vec<(u64, EntryLocation)>,
}

/// What a read takes: from files first, then from memory.
#[derive(Default)]
pub(super) struct ReadPlan {
    pub(super) spans: Vec<ReadSpan>,
    pub(super) cached: Vec<LogEntry>,
    /// The keys of what the spans hold, though they be destroyed meanwhile.
    pub(super) keys: KeyView,
}

impl Shared {
    /// Queues a write that `prepare` makes visible, unless the group or the log takes none.
    /// `prepare` answers `None` where nothing needs to be written.
    pub(super) fn enqueue(
        &self,
        group: GroupId,
        done: WriteCallback,
        bytes: usize,
        on_corruption: OnCorruption,
        prepare: impl FnOnce(&mut Inner, u64) -> WriteOp,
    ) {
        let mut inner = self.wait_for_queue_capacity();
        let rejection = inner.write_error().or_else(|| match on_corruption {
            OnCorruption::Reject => inner.corruption(group),
            OnCorruption::Accept => None,
        });
        if let Some(error) = rejection {
            drop(inner);
            return done(Err(error));
        }
        let write_id = inner.last_write_id + 1;
        let op = prepare(&mut inner, write_id);
        inner.last_write_id = write_id;
        inner.queue_bytes += bytes;
        inner.queue.push_back(QueuedWrite { group, op, bytes, write_id, done });
        metrics::log_queue(inner.queue.len(), inner.queue_bytes);
        let should_wake = match inner.writer_state {
            WriterState::Busy => false,
            WriterState::Idle => true,
            WriterState::Lingering => inner.queue_bytes >= self.config.max_batch_bytes,
        };
        if should_wake {
            inner.writer_state = WriterState::Busy;
            drop(inner);
            self.work_available.notify_one();
        }
    }

    /// Queues a probe. It does not wait for room, because a stalled disk never makes any.
    pub(super) fn probe(&self, done: WriteCallback) {
        let mut inner = self.inner.lock();
        if let Some(error) = inner.write_error() {
            drop(inner);
            return done(Err(error));
        }
        let (group, op, write_id) = (LOG_GROUP, WriteOp::Probe, inner.last_write_id);
        inner.queue.push_back(QueuedWrite { group, op, bytes: 0, write_id, done });
        drop(inner);
        self.work_available.notify_one();
    }

    /// What a read of `range` takes, at most about `bytes_max` bytes.
    pub(super) fn plan(
        &self,
        group: GroupId,
        range: Range<u64>,
        max_bytes: usize,
    ) -> Result<ReadPlan, Error> {
        let inner = self.inner.lock();
        if inner.phase != Phase::Open {
            return Err(Error::Closed);
        }
        match inner.corruption(group) {
            None => {
                let plan = inner.plan(group, range, max_bytes)?;
                Ok(ReadPlan { keys: self.config.keys.view(), ..plan })
            }
            Some(corruption) => Err(corruption),
        }
    }

    fn wait_for_queue_capacity(&self) -> MutexGuard<'_, Inner> {
        let mut inner = self.inner.lock();
        while inner.phase == Phase::Open
            && inner.failure.is_none()
            && (inner.queue_bytes >= self.config.max_queue_bytes
                || inner.queue.len() >= self.config.max_queue_writes)
            // A callback that writes runs on the writer's own thread, which must not wait for itself.
            && inner.writer_thread != Some(std::thread::current().id())
        {
            self.queue_not_full.wait(&mut inner);
        }
        inner
    }
}

impl EncryptedStore for Shared {
    /// The writer moves the entries; a later call finds them moved.
    fn reencrypt(&self, min_key_id: u32) -> Result<ReencryptProgress, Error> {
        let mut inner = self.inner.lock();
        if let Some(error) = inner.write_error() {
            return Err(error);
        }
        if !inner.usage.has_entries_with_older_key(min_key_id) {
            return Ok(ReencryptProgress::Done);
        }
        inner.reencrypt_below = min_key_id;
        drop(inner);
        self.work_available.notify_one();
        Ok(ReencryptProgress::InProgress)
    }
}

impl Inner {
    /// Why no write is taken, if so.
    pub(super) fn write_error(&self) -> Option<Error> {
        match (&self.failure, self.phase) {
            (_, Phase::Closing | Phase::Closed) => Some(Error::Closed),
            (Some(_), Phase::Open) => Some(Error::FailSafe),
            (None, Phase::Open) => None,
        }
    }

    /// The damage of `group`, if it takes no writes.
    pub(super) fn corruption(&self, group: GroupId) -> Option<Error> {
        self.visible.get(&group)?.corruption.clone().map(Error::from)
    }

    /// Notes that `segment` has damage.
    pub(super) fn mark_segment_corrupt(&mut self, segment: u64) {
        self.corrupt_segments.insert(segment);
        self.needs_roll |= self.segments.last_key_value().is_some_and(|(last, _)| *last == segment);
    }

    /// Gives `group` up after one of its entries, or a record, turned out unreadable in `segment`.
    pub(super) fn mark_group_corrupt(
        &mut self,
        group: GroupId,
        segment: u64,
        corruption: &Corruption,
    ) {
        self.mark_segment_corrupt(segment);
        tracing::error!(group = group.0, path = %corruption.path.display(), offset = corruption.offset,
            reason = corruption.reason, "the log of a group is damaged");
        if let Some(visible) = self.visible.get_mut(&group) {
            visible.corruption.get_or_insert(corruption.clone());
        }
        if let Some(written) = self.written.get_mut(&group) {
            written.mark_corrupt(corruption.clone(), &mut self.usage);
        }
    }

    /// Whether writes are taken.
    pub(super) fn health(&self) -> StoreHealth {
        self.failure.clone().map_or(StoreHealth::Healthy, StoreHealth::FailSafe)
    }

    /// What a read of `range` takes, at most about `bytes_max` bytes.
    fn plan(&self, group: GroupId, range: Range<u64>, max_bytes: usize) -> Result<ReadPlan, Error> {
        let mut plan = ReadPlan::default();
        let Some(visible) = self.visible.get(&group) else { return Ok(plan) };
        let end = visible.last.map_or(0, |last| last.index.saturating_add(1)).min(range.end);
        if range.start >= range.end {
            return Ok(plan);
        }
        if let Some(purged) = visible.purged.filter(|purged| range.start <= purged.index) {
            return Err(Error::Purged { purged: purged.index });
        }
        let mut bytes = 0;
        let first_cached = visible.first_cached_index().unwrap_or(u64::MAX);
        let written = self.written.get(&group);
        let first_written =
            written.and_then(|written| written.locations().next()).map(|(first, _)| first);
        let mut index = range.start.max(first_written.unwrap_or(u64::MAX).min(first_cached));
        while index < end && index < first_cached {
            let Some(location) = written.and_then(|written| written.location(index)) else {
                // Damage took it: what lies behind is not trusted.
                return Ok(plan);
            };
            if bytes > 0 && bytes + location.payload_len as usize > max_bytes {
                return Ok(plan);
            }
            bytes += location.payload_len.max(1) as usize;
            self.add_to_spans(&mut plan.spans, index, location);
            index += 1;
        }
        for entry in visible.cached_from(index).take_while(|entry| entry.position.index < end) {
            if bytes > 0 && bytes + entry.payload.len() > max_bytes {
                break;
            }
            bytes += entry.payload.len().max(1);
            plan.cached.push(entry.clone());
        }
        Ok(plan)
    }

    /// Extends the last span by an entry that follows it in its file, else starts a new one.
    pub(super) fn add_to_spans(
        &self,
        spans: &mut Vec<ReadSpan>,
        index: u64,
        location: EntryLocation,
    ) {
        let (start, bytes) = (u64::from(location.offset), location.bytes());
        // Between entries of two records there are a few headers, or entries of other groups.
        let is_near = |span: &&mut ReadSpan| {
            span.segment == location.segment
                && start >= span.start
                && start <= span.start + span.bytes + MAX_SPAN_GAP_BYTES
        };
        match spans.last_mut().filter(is_near) {
            Some(span) => {
                span.bytes = span.bytes.max(start + bytes - span.start);
                span.entries.push((index, location));
            }
            None => {
                let segment = self.segments.get(&location.segment);
                let file = segment.expect("a living segment is never removed").file.clone();
                let entries = vec![(index, location)];
                spans.push(ReadSpan { file, segment: location.segment, start, bytes, entries });
            }
        }
    }
}

/// Reading past this much of other groups' entries is cheaper than another read.
const MAX_SPAN_GAP_BYTES: u64 = 16 << 10;

/// The bytes a change takes in the log, at most, where sealing an entry adds `overhead`.
pub(super) fn record_bytes(op: &WriteOp, overhead: usize) -> usize {
    let body_len = match op {
        WriteOp::Append(entries) => body::encoded_entries_len(entries, overhead),
        WriteOp::Vote(vote) => vote.len(),
        WriteOp::Truncate(_) | WriteOp::Purge(_) => 16,
        WriteOp::Drop => 0,
        WriteOp::Noop | WriteOp::Probe => return 0,
    };
    RECORD_HEADER_BYTES + align_up(body_len)
}

impl Inner {
    /// Enters into the books what was written at `at` of `segment`.
    pub(super) fn apply(
        &mut self,
        write: &QueuedWrite,
        segment: u64,
        record_offset: u64,
        encryptor: &Encryptor,
    ) {
        match write.op {
            WriteOp::Noop | WriteOp::Probe => return,
            WriteOp::Drop => {
                if let Some(mut written) = self.written.remove(&write.group) {
                    written.clear(&mut self.usage);
                }
                return;
            }
            _ => (),
        }
        let written = self.written.entry(write.group).or_default();
        match &write.op {
            WriteOp::Append(entries) => {
                for (index, location) in entry_locations(segment, record_offset, entries, encryptor)
                {
                    written.append(index, location, &mut self.usage);
                }
            }
            WriteOp::Vote(vote) => written.vote = Some(vote.clone()),
            WriteOp::Truncate(last) => written.truncate(*last, &mut self.usage),
            WriteOp::Purge(up_to) => written.purge(*up_to, &mut self.usage),
            WriteOp::Drop | WriteOp::Noop | WriteOp::Probe => (),
        }
    }
}

/// Where the entries of a record at `at` lie.
pub(super) fn entry_locations(
    segment: u64,
    record_offset: u64,
    entries: &[LogEntry],
    encryptor: &Encryptor,
) -> impl Iterator<Item = (u64, EntryLocation)> {
    let (key_id, overhead) = (encryptor.key(), encryptor.overhead());
    let mut offset = record_offset + (RECORD_HEADER_BYTES + ENTRIES_HEADER_BYTES) as u64;
    entries.iter().map(move |entry| {
        let payload_len = entry.payload.len() + overhead;
        let location = EntryLocation {
            segment,
            term: entry.position.term,
            offset: u32::try_from(offset).expect("segments are below 4 GiB"),
            payload_len: u32::try_from(payload_len).expect("payloads are below 4 GiB"),
            key_id,
        };
        offset += (ENTRY_HEADER_BYTES + payload_len) as u64;
        (entry.position.index, location)
    })
}
