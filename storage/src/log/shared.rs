//! State shared by callers, the writer and the reader. Its single lock is held briefly and never
//! during I/O.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    ops::Range,
    path::Path,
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
    report::Corruption,
    segment::{Segment, segment_path},
    sync_watermark::SyncWatermark,
    visible_group::VisibleGroup,
    written_group::{EntryLocation, SegmentUsage, WrittenGroup},
};
use crate::{
    Error, GroupId, LogEntry, LogPosition, StoreHealth, WriteCallback,
    encryption::{EncryptedStore, Encryptor, KeyView, ReencryptProgress},
    error::io_error,
    metrics,
};

/// A write operation on a group's log.
#[derive(Debug)]
pub(super) enum WriteOp {
    Append(Vec<LogEntry>),
    Vote(Bytes),
    /// Removes all of the Raft group's log entries after this position. `None` removes every entry.
    Truncate(Option<LogPosition>),
    Purge(LogPosition),
    Drop,
    /// Writes nothing to the log. The write's callback still runs, after the callbacks of all
    /// earlier writes.
    Noop,
    /// Checks that the disk still completes syncs. It adds no log record, but makes the writer
    /// thread sync a file if the log is idle. See [`crate::LogStore::probe`].
    Probe,
}

/// A write waiting in the log's queue.
pub(super) struct QueuedWrite {
    pub(super) group: GroupId,
    pub(super) op: WriteOp,
    pub(super) bytes: usize,
    pub(super) write_id: u64,
    pub(super) done: WriteCallback,
}

/// Selects whether a log write is rejected or accepted when its Raft group is marked corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OnCorruption {
    Reject,
    Accept,
}

/// State of the writer thread, which lets callers avoid unnecessary wake-ups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum WriterState {
    #[default]
    Busy,
    /// The writer thread has no work and sleeps until a write is queued.
    Idle,
    /// The writer thread is waiting before the next sync, so that more writes can arrive and share
    /// that sync.
    Lingering,
}

/// The log's mutable state, protected by one lock.
#[derive(Default)]
pub(super) struct Inner {
    pub(super) visible: BTreeMap<GroupId, VisibleGroup>,
    pub(super) written: BTreeMap<GroupId, WrittenGroup>,
    pub(super) usage: SegmentUsage,
    pub(super) segments: BTreeMap<u64, Segment>,
    pub(super) queue: VecDeque<QueuedWrite>,
    pub(super) queue_bytes: usize,
    pub(super) last_write_id: u64,
    /// Whether the log rejects new calls. The writer thread still finishes the queued writes.
    pub(super) is_closed: bool,
    pub(super) failure: Option<Error>,
    pub(super) writer_state: WriterState,
    /// Sequence numbers of the log segments that were found to be corrupt. A segment stays in this
    /// set until its index file has been deleted.
    pub(super) corrupt_segments: BTreeSet<u64>,
    /// Whether the writer thread must start a new segment because the current segment is corrupt. A
    /// new segment starts with a summary of all Raft groups, which lets recovery tell which groups
    /// lost records.
    pub(super) needs_roll: bool,
    /// Threshold for re-encryption. A log entry must be re-encrypted if the id of its storage key
    /// is lower than this value.
    pub(super) reencrypt_below: u32,
    pub(super) writer_thread: Option<ThreadId>,
}

/// The log's shared state and its condition variables.
pub(super) struct Shared {
    pub(super) config: SegmentLogConfig,
    pub(super) inner: Mutex<Inner>,
    /// Signaled when the writer has work or the log is closing.
    pub(super) work_available: Condvar,
    /// Signaled when the queue has space, or the log has failed or is closing.
    pub(super) queue_not_full: Condvar,
    /// The file that records how far the log has been synced, for use by crash recovery.
    pub(super) watermark: SyncWatermark,
}

/// A byte range of a log segment file that is read in one call, with the locations of the log
/// entries in that range.
pub(super) struct ReadSpan {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) segment: u64,
    pub(super) start: u64,
    pub(super) bytes: u64,
    pub(super) entries: Vec<(u64, EntryLocation)>,
}

/// Describes where to get the log entries for one read request. Older entries come from ranges of
/// segment files, and newer entries from the in-memory cache.
#[derive(Default)]
pub(super) struct ReadPlan {
    pub(super) spans: Vec<ReadSpan>,
    pub(super) cached: Vec<LogEntry>,
    /// Keys for decrypting the log entries that are read from disk. These keys stay usable even if
    /// the keyring destroys them during the read.
    pub(super) keys: KeyView,
}

impl Shared {
    /// Runs `check` on a segment's path. Ignores a failure if the log no longer needs the segment.
    pub(super) fn check_segment(
        &self,
        sequence: u64,
        check: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<(), Error> {
        let path = segment_path(&self.config.dir, sequence);
        match check(&path) {
            // The writer removes a segment from this map before it deletes the file.
            Err(error) if self.inner.lock().segments.contains_key(&sequence) => {
                Err(io_error("read", &path, error))
            }
            _ => Ok(()),
        }
    }

    /// Queues a write for the log's writer thread. If the log or the group rejects writes, calls
    /// `done` with the error instead.
    ///
    /// `prepare` must apply the change in memory, so that readers see it. It returns the operation
    /// to write to disk, or `WriteOp::Noop` if there is nothing to write.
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

    /// Queues a check that the disk still completes syncs. This call does not wait for space in the
    /// write queue, because the queue never drains while the disk is stalled.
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

    /// Determines where to find the log entries in `range`: in the cache or in segment files. The
    /// result covers at most about `max_bytes` bytes of entries.
    pub(super) fn plan(
        &self,
        group: GroupId,
        range: Range<u64>,
        max_bytes: usize,
    ) -> Result<ReadPlan, Error> {
        let inner = self.inner.lock();
        if inner.is_closed {
            return Err(Error::Closed);
        }
        if let Some(corruption) = inner.corruption(group) {
            return Err(corruption);
        }
        let plan = inner.plan(group, range, max_bytes)?;
        Ok(ReadPlan { keys: self.config.keys.view(), ..plan })
    }

    fn wait_for_queue_capacity(&self) -> MutexGuard<'_, Inner> {
        let mut inner = self.inner.lock();
        while !inner.is_closed
            && inner.failure.is_none()
            && (inner.queue_bytes >= self.config.max_queue_bytes
                || inner.queue.len() >= self.config.max_queue_writes)
            // Callbacks run on the writer thread, which would deadlock if it waited for queue
            // space.
            && inner.writer_thread != Some(std::thread::current().id())
        {
            self.queue_not_full.wait(&mut inner);
        }
        inner
    }
}

impl EncryptedStore for Shared {
    /// Tells the writer thread to re-encrypt, in the background, all log entries whose key is older
    /// than `min_key_id`. Call this repeatedly until it returns `Done`.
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
    /// Returns the error for new writes if the log is closed or has failed.
    pub(super) fn write_error(&self) -> Option<Error> {
        if self.is_closed {
            return Some(Error::Closed);
        }
        self.failure.is_some().then_some(Error::FailSafe)
    }

    /// Returns the corruption error for `group`, if the group is corrupt.
    pub(super) fn corruption(&self, group: GroupId) -> Option<Error> {
        self.visible.get(&group)?.corruption.clone().map(Error::from)
    }

    /// Records that the log segment `segment` is corrupt. If the log is currently writing to that
    /// segment, also tells the writer thread to start a new one.
    pub(super) fn mark_segment_corrupt(&mut self, segment: u64) {
        self.corrupt_segments.insert(segment);
        self.needs_roll |= self.segments.last_key_value().is_some_and(|(last, _)| *last == segment);
    }

    /// Marks `group` as corrupt because one of its entries or records in `segment` is unreadable.
    pub(super) fn mark_group_corrupt(
        &mut self,
        group: GroupId,
        segment: u64,
        corruption: &Corruption,
    ) {
        self.mark_segment_corrupt(segment);
        tracing::error!(group = group.0, path = %corruption.path.display(), offset = corruption.offset,
            reason = corruption.reason, "log of a Raft group is corrupt");
        if let Some(visible) = self.visible.get_mut(&group) {
            visible.corruption.get_or_insert(corruption.clone());
        }
        if let Some(written) = self.written.get_mut(&group) {
            written.mark_corrupt(corruption.clone(), &mut self.usage);
        }
    }

    /// Returns whether the log still accepts writes.
    pub(super) fn health(&self) -> StoreHealth {
        self.failure.clone().map_or(StoreHealth::Healthy, StoreHealth::FailSafe)
    }

    /// Plans a read of the entries in `range`, limited to about `max_bytes` bytes.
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
                // This entry's location is unknown because of corruption. Return only the entries
                // before it, since later entries cannot be trusted.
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

    /// Adds a log entry to `spans`, the list of file ranges to read. Extends the last range if the
    /// entry is close to it in the same file. Otherwise, adds a new range.
    pub(super) fn add_to_spans(
        &self,
        spans: &mut Vec<ReadSpan>,
        index: u64,
        location: EntryLocation,
    ) {
        let (start, bytes) = (u64::from(location.offset), location.bytes());
        // Read two entries with one file read even if other data lies between them. Consecutive
        // entries of a Raft group may be separated by record headers and by entries of other
        // groups.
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
                let file = segment
                    .expect(
                        "a log segment is never deleted while it holds entries that are still \
                         needed",
                    )
                    .file
                    .clone();
                let entries = vec![(index, location)];
                spans.push(ReadSpan { file, segment: location.segment, start, bytes, entries });
            }
        }
    }
}

/// Maximum unneeded bytes between two log entries that are fetched with a single file read. Reading
/// this many extra bytes is cheaper than a second read.
const MAX_SPAN_GAP_BYTES: u64 = 16 << 10;

/// Returns the maximum size of an operation's record in bytes, given the encryption `overhead` per
/// entry.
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
    /// Updates the in-memory view of a Raft group's log on disk, after `write` has been stored at
    /// `record_offset` in `segment`.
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

/// Returns the index and file location of each entry in the record at `record_offset`.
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
            offset: u32::try_from(offset).expect("segments are smaller than 4 GiB"),
            payload_len: u32::try_from(payload_len).expect("payloads are smaller than 4 GiB"),
            key_id,
        };
        offset += (ENTRY_HEADER_BYTES + payload_len) as u64;
        (entry.position.index, location)
    })
}
