//! Shared helpers for the segment log tests.

use std::{
    collections::BTreeMap,
    future::Future,
    path::Path,
    pin::pin,
    sync::{Arc, mpsc},
    task::{Context, Poll, Wake, Waker},
    thread::Thread,
    time::Duration,
};

use bytes::Bytes;

use super::sim_disk::SimDisk;
use crate::{
    Error, GroupId, GroupLogState, Keyring, LogEntry, LogPosition, LogStore, MemoryKeyDisk,
    WriteCallback,
    log::{RecoveryReport, SegmentLog, SegmentLogConfig, disk::Disk},
};

/// Test timeout, far longer than any step should take.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Waits for a future on this thread.
pub(crate) fn block_on<F: Future>(future: F) -> F::Output {
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => std::thread::park_timeout(TIMEOUT),
        }
    }
}

/// Returns a write callback and a receiver for its result.
pub(crate) fn callback_channel() -> (WriteCallback, mpsc::Receiver<Result<(), Error>>) {
    let (sender, receiver) = mpsc::channel();
    let done = Box::new(move |result| {
        // The test may have stopped waiting, which is not an error.
        let _ = sender.send(result);
    });
    (done, receiver)
}

/// Submits one write and waits for its result.
pub(crate) fn write_and_wait(
    log: &dyn LogStore,
    write: impl FnOnce(&dyn LogStore, WriteCallback),
) -> Result<(), Error> {
    let (done, result) = callback_channel();
    write(log, done);
    result.recv_timeout(TIMEOUT).expect("the callback should run before the timeout")
}

/// Creates an entry whose payload repeats its group, term and index until it is at least `bytes`
/// long.
pub(crate) fn entry(group: GroupId, term: u64, index: u64, bytes: usize) -> LogEntry {
    let mut payload = format!("{}/{term}/{index};", group.0).into_bytes();
    let fill = payload.clone();
    while payload.len() < bytes {
        payload.extend_from_slice(&fill);
    }
    LogEntry { position: LogPosition { term, index }, payload: Bytes::from(payload) }
}

thread_local! {
    /// The keyring shared by all logs that one test opens.
    static KEYS: Keyring = keys(&MemoryKeyDisk::new(), 0x5e);
}

/// Opens a keyring on `disk` whose new keys consist of the byte `fill`.
pub(crate) fn keys(disk: &MemoryKeyDisk, fill: u8) -> Keyring {
    let keyring = Keyring::open_memory(disk, Box::new(move |bytes| bytes.fill(fill)), 0);
    keyring.expect("an in-memory disk should accept writes")
}

/// Returns the configuration of an encrypted log with small size limits. A little data is then
/// enough to start new segments and to evict cached entries.
pub(crate) fn config(dir: &Path) -> SegmentLogConfig {
    let mut config = SegmentLogConfig::new(dir, 0x5eed);
    config.keys = KEYS.with(Keyring::clone);
    config.segment_bytes = 16 << 10;
    config.max_group_cache_bytes = 1 << 10;
    config
}

/// Opens the log at `/log` on a simulated disk.
pub(crate) fn open(
    disk: &(impl Disk + Clone + 'static),
) -> Result<(SegmentLog, RecoveryReport), Error> {
    SegmentLog::open_with_disk(Arc::new(disk.clone()), config(Path::new("/log")))
}

/// Opens an unencrypted log at `/log` on a simulated disk.
pub(crate) fn open_unencrypted(disk: &SimDisk) -> SegmentLog {
    let mut config = config(Path::new("/log"));
    config.keys = Keyring::unencrypted();
    SegmentLog::open_with_disk(Arc::new(disk.clone()), config).expect("opening should succeed").0
}

/// Builds the indexes of all sealed segments.
pub(crate) fn build_all_indexes(log: &dyn LogStore) {
    while log.build_indexes(4 << 10).expect("no disk fault is injected") > 0 {}
}

/// A group with all its entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupContents {
    pub(crate) state: GroupLogState,
    pub(crate) entries: Vec<LogEntry>,
}

/// Reads the state and all entries of `group`.
pub(crate) fn read_group(log: &dyn LogStore, group: GroupId) -> Result<GroupContents, Error> {
    let state = log.group(group);
    let first = state.purged.map_or(0, |purged| purged.index.saturating_add(1));
    let mut entries: Vec<LogEntry> = Vec::new();
    let mut next = first;
    if state.purged.is_none() && block_on(log.read(group, 0..1, 1))?.is_empty() {
        // The Raft group's log may start at index 0 or 1. There is no entry at index 0, so start
        // reading at index 1.
        next = 1;
    }
    loop {
        let read = block_on(log.read(group, next..u64::MAX, 4 << 10))?;
        match read.last() {
            Some(last) => next = last.position.index.saturating_add(1),
            None => return Ok(GroupContents { state, entries }),
        }
        entries.extend(read);
    }
}

/// Reads the state and entries of every group.
pub(crate) fn read_all_groups(log: &dyn LogStore) -> BTreeMap<GroupId, GroupContents> {
    let groups = log.groups().into_iter();
    groups
        .map(|group| (group, read_group(log, group).expect("the group should be readable")))
        .collect()
}
