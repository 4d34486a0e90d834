//! The on-disk [`LogStore`]: one log in segment files, shared by all groups of a node.
//!
//! A write is visible immediately and is queued. The writer thread stores each batch with one write
//! and one sync, then runs the callbacks. Recent entries are cached in memory, and a reader thread
//! loads older entries from disk.
//!
//! - `format`: encoding of segments and records.
//! - `recovery`: opens or inspects a log by scanning and replaying its segments.
//! - `report`: the result of recovery, including the locations of corrupt data.
//! - `sync_watermark`: distinguishes torn writes from corruption.
//! - `segment_index`: index files that let startup skip reading sealed segments.
//! - `visible_group`, `written_group`: each group's state with and without queued writes.
//! - `shared`: the lock-protected state and the write queue.
//! - `writer`, `reader`: the two I/O threads.
//! - `compaction`: reclaims disk space.
//! - `scrub`: verifies checksums in the background.
//! - `store`, `memory`: the `LogStore` trait and its in-memory fake.

mod clock;
mod compaction;
mod config;
mod disk;
mod file_check;
mod format;
#[cfg(feature = "test-util")]
pub(crate) mod memory;
mod reader;
mod recovery;
mod report;
mod scrub;
mod segment;
mod segment_index;
mod shared;
pub(crate) mod store;
mod sync_watermark;
#[cfg(test)]
mod tests;
mod visible_group;
mod writer;
mod written_group;

use std::{
    future::{Future, ready},
    ops::Range,
    pin::Pin,
    sync::{Arc, Weak},
    thread::JoinHandle,
};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

pub use config::{
    DEFAULT_SEGMENT_BYTES, LogExpectations, MAX_APPEND_BYTES, MAX_SEGMENT_BYTES, MAX_VOTE_BYTES,
    MIN_SEGMENT_BYTES, SegmentLogConfig,
};
pub use recovery::inspect::inspect_log;
pub use report::{Corruption, RecoveryReport, TornWrite};

use self::{
    disk::{Disk, DiskFile, RealDisk},
    file_check::FileChecker,
    reader::Reader,
    scrub::LogScrubber,
    segment_index::builder::IndexBuilder,
    shared::{Inner, OnCorruption, Shared, WriteOp, record_bytes},
    visible_group::VisibleGroup,
    writer::Writer,
};
use crate::{
    Error, GroupId, GroupLogState, LogEntry, LogPosition, LogStore, ScrubStep, StoreHealth,
    WriteCallback, encryption::EncryptedStore,
};

/// A node's Raft log, stored in segment files. Dropping the log closes it.
pub struct SegmentLog {
    shared: Arc<Shared>,
    threads: Mutex<Option<Threads>>,
    scrubber: Mutex<LogScrubber>,
    file_checker: Mutex<FileChecker>,
    index_builder: Mutex<IndexBuilder>,
}

struct Threads {
    writer: JoinHandle<()>,
    reader: Reader,
    /// Directory lock that keeps other processes out until the log is closed, even after a write
    /// failure.
    _lock: Arc<dyn DiskFile>,
}

impl SegmentLog {
    /// Opens or creates the log in `config.dir`. All recovered data is durable when this returns.
    ///
    /// Corruption is not an error. It is listed in the [`RecoveryReport`].
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the files cannot be read or written, or another process holds the
    /// lock. Returns [`Error::UnsupportedVersion`] if this build does not support their format.
    pub fn open(config: SegmentLogConfig) -> Result<(SegmentLog, RecoveryReport), Error> {
        SegmentLog::open_with_disk(Arc::new(RealDisk::default()), config)
    }

    /// Opens the log like [`SegmentLog::open`], but calls `load_expectations` only after reading
    /// the segments. This lets the caller open the state store concurrently.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the files cannot be accessed, [`Error::UnsupportedVersion`] if
    /// their format is not supported, or any error from `load_expectations`.
    pub fn open_with_expectations(
        config: SegmentLogConfig,
        load_expectations: impl FnOnce() -> Result<LogExpectations, Error>,
    ) -> Result<(SegmentLog, RecoveryReport), Error> {
        SegmentLog::open_inner(Arc::new(RealDisk::default()), config, Box::new(load_expectations))
    }

    fn open_with_disk(
        disk: Arc<dyn Disk>,
        config: SegmentLogConfig,
    ) -> Result<(SegmentLog, RecoveryReport), Error> {
        let expectations = config.expectations.clone();
        SegmentLog::open_inner(disk, config, Box::new(|| Ok(expectations)))
    }

    fn open_inner(
        disk: Arc<dyn Disk>,
        mut config: SegmentLogConfig,
        load_expectations: recovery::open::LoadExpectations<'_>,
    ) -> Result<(SegmentLog, RecoveryReport), Error> {
        config.segment_bytes = config.segment_bytes.clamp(MIN_SEGMENT_BYTES, MAX_SEGMENT_BYTES);
        let (opened, report) = recovery::open::open(&*disk, &mut config, load_expectations)?;
        let visible =
            opened.groups.iter().map(|(id, group)| (*id, VisibleGroup::new(group))).collect();
        let dir = config.dir.clone();
        let shared = Arc::new(Shared {
            config,
            inner: Mutex::new(Inner {
                visible,
                written: opened.groups,
                usage: opened.usage,
                segments: opened.segments,
                ..Inner::default()
            }),
            work_available: Condvar::new(),
            queue_not_full: Condvar::new(),
            watermark: opened.watermark,
        });
        let store: Weak<dyn EncryptedStore> =
            Arc::downgrade(&(shared.clone() as Arc<dyn EncryptedStore>));
        shared.config.keys.register(store);
        let spawn_error = |source| crate::error::io_error("spawn thread", &dir, source);
        let reader = Reader::spawn(shared.clone()).map_err(spawn_error)?;
        let index_builder = Mutex::new(IndexBuilder::new(disk.clone(), opened.indexed));
        let writer = Writer::new(shared.clone(), disk, opened.active);
        let thread = std::thread::Builder::new().name("log-writer".into());
        let writer = thread.spawn(move || writer.run()).map_err(spawn_error)?;
        let threads = Mutex::new(Some(Threads { writer, reader, _lock: opened.lock }));
        let (scrubber, file_checker) = Default::default();
        Ok((SegmentLog { shared, threads, scrubber, file_checker, index_builder }, report))
    }

    fn enqueue(
        &self,
        group: GroupId,
        done: WriteCallback,
        bytes: usize,
        prepare: impl FnOnce(&mut Inner, u64) -> WriteOp,
    ) {
        self.shared.enqueue(group, done, bytes, OnCorruption::Reject, prepare);
    }
}

impl LogStore for SegmentLog {
    fn groups(&self) -> Vec<GroupId> {
        self.shared.inner.lock().visible.keys().copied().collect()
    }

    fn group(&self, group: GroupId) -> GroupLogState {
        let inner = self.shared.inner.lock();
        inner.visible.get(&group).map(VisibleGroup::log_state).unwrap_or_default()
    }

    fn durable_record_count(&self, group: GroupId) -> u64 {
        self.shared.inner.lock().written.get(&group).map_or(0, |written| written.record_number)
    }

    fn bytes_after(&self, group: GroupId, index: u64) -> u64 {
        let inner = self.shared.inner.lock();
        inner.written.get(&group).map_or(0, |written| written.bytes_after(index))
    }

    fn index_before_tail(&self, group: GroupId, bytes: u64) -> u64 {
        let inner = self.shared.inner.lock();
        inner.written.get(&group).map_or(0, |written| written.index_before_tail(bytes))
    }

    fn append(&self, group: GroupId, entries: Vec<LogEntry>, done: WriteCallback) {
        let op = WriteOp::Append(entries);
        let bytes = record_bytes(&op, 0);
        if bytes > MAX_APPEND_BYTES {
            return done(Err(Error::TooLarge { bytes, max_bytes: MAX_APPEND_BYTES }));
        }
        self.enqueue(group, done, bytes, |inner, write_id| match op {
            WriteOp::Append(entries) if !entries.is_empty() => {
                inner.visible.entry(group).or_default().append(&entries, write_id);
                WriteOp::Append(entries)
            }
            _ => WriteOp::Noop,
        });
    }

    fn save_vote(&self, group: GroupId, vote: Bytes, done: WriteCallback) {
        if vote.len() > MAX_VOTE_BYTES {
            let bytes = vote.len();
            return done(Err(Error::TooLarge { bytes, max_bytes: MAX_VOTE_BYTES }));
        }
        self.enqueue(group, done, vote.len(), |inner, _| {
            inner.visible.entry(group).or_default().vote = Some(vote.clone());
            WriteOp::Vote(vote)
        });
    }

    fn truncate_after(&self, group: GroupId, index: Option<u64>, done: WriteCallback) {
        self.enqueue(group, done, 0, |inner, _| {
            let written = inner.written.get(&group);
            match inner.visible.get_mut(&group) {
                Some(visible) => WriteOp::Truncate(visible.truncate(index, written)),
                None => WriteOp::Noop,
            }
        });
    }

    fn purge(&self, group: GroupId, up_to: LogPosition, done: WriteCallback) {
        self.enqueue(group, done, 0, |inner, _| {
            match inner.visible.entry(group).or_default().purge(up_to) {
                true => WriteOp::Purge(up_to),
                false => WriteOp::Noop,
            }
        });
    }

    fn drop_group(&self, group: GroupId, done: WriteCallback) {
        self.shared.enqueue(group, done, 0, OnCorruption::Accept, |inner, _| {
            match inner.visible.remove(&group) {
                Some(_) => WriteOp::Drop,
                None => WriteOp::Noop,
            }
        });
    }

    fn read(
        &self,
        group: GroupId,
        range: Range<u64>,
        max_bytes: usize,
    ) -> Pin<Box<dyn Future<Output = Result<Vec<LogEntry>, Error>> + Send>> {
        let plan = match self.shared.plan(group, range, max_bytes) {
            Ok(plan) if !plan.spans.is_empty() => plan,
            Ok(plan) => return Box::pin(ready(Ok(plan.cached))),
            Err(error) => return Box::pin(ready(Err(error))),
        };
        let result_rx =
            self.threads.lock().as_ref().map(|threads| threads.reader.read(group, plan));
        Box::pin(async move {
            match result_rx {
                Some(result_rx) => result_rx.await.unwrap_or(Err(Error::Closed)),
                None => Err(Error::Closed),
            }
        })
    }

    fn corruption(&self, group: GroupId) -> Option<Error> {
        self.shared.inner.lock().corruption(group)
    }

    fn scrub(&self, max_bytes: usize) -> Result<ScrubStep, Error> {
        self.scrubber.lock().step(&self.shared, max_bytes)
    }

    fn check_files(&self) -> Result<(), Error> {
        self.file_checker.lock().check(&self.shared)
    }

    fn build_indexes(&self, max_bytes: usize) -> Result<u64, Error> {
        self.shared.watermark.sync_if_due()?;
        self.index_builder.lock().step(&self.shared, max_bytes)
    }

    fn probe(&self, done: WriteCallback) {
        self.shared.probe(done);
    }

    fn health(&self) -> StoreHealth {
        self.shared.inner.lock().health()
    }

    fn close(&self) {
        self.shared.inner.lock().is_closed = true;
        self.shared.work_available.notify_all();
        self.shared.queue_not_full.notify_all();
        // Only the first call to `close` stops the log's threads and waits for them. A concurrent
        // call finds no threads and returns immediately.
        let threads = self.threads.lock().take();
        if let Some(threads) = threads {
            threads.reader.stop();
            // Ignore the error if the writer thread panicked, because a panicking writer thread
            // marks the log as failed itself.
            let _ = threads.writer.join();
        }
    }
}

impl Drop for SegmentLog {
    fn drop(&mut self) {
        self.close();
    }
}
