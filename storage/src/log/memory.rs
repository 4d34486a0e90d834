//! In-memory fake of the log, for simulations.
//!
//! As in the real log, a write is visible immediately. It becomes durable, and its
//! [`WriteCallback`] runs, only when the simulation triggers a sync. A crash drops unsynced writes.
//! [`MemoryLogDisk`] holds the durable data and outlives the log.

use std::{
    collections::{BTreeMap, VecDeque},
    future::{Future, ready},
    ops::Range,
    path::PathBuf,
    pin::Pin,
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::{
    Error, GroupId, GroupLogState, LogEntry, LogPosition, LogStore, ScrubStep, StoreHealth,
    WriteCallback,
};

/// The durable log data of a simulated node, which survives crashes.
#[derive(Debug, Default)]
pub struct MemoryLogDisk {
    groups: Mutex<Groups>,
}

type Groups = BTreeMap<GroupId, MemoryGroup>;

/// Called whenever a write is queued, on the caller's thread and without a lock held.
pub type WriteNotifier = Box<dyn Fn() + Send + Sync>;

/// The Raft log of a simulated node.
///
/// Unlike the real log, it never blocks. Its queue is bounded only by how much the simulation
/// proposes between two syncs.
pub struct MemoryLog {
    disk: Arc<MemoryLogDisk>,
    inner: Mutex<Inner>,
    notify: WriteNotifier,
}

struct Inner {
    visible: Groups,
    pending: VecDeque<(WriteOp, WriteCallback)>,
    failure: Option<Error>,
    closed: bool,
}

#[derive(Clone, Debug, Default)]
struct MemoryGroup {
    vote: Option<Bytes>,
    purged: Option<LogPosition>,
    entries: VecDeque<LogEntry>,
    /// Whether the group has lost records. A corrupt group rejects writes until it is dropped.
    is_corrupt: bool,
    /// Whether the next scrub will find that the group has lost records.
    has_latent_corruption: bool,
}

enum WriteOp {
    Append(GroupId, Vec<LogEntry>),
    Vote(GroupId, Bytes),
    Truncate(GroupId, Option<u64>),
    Purge(GroupId, LogPosition),
    Drop(GroupId),
}

impl MemoryLogDisk {
    /// Creates an empty disk.
    pub fn new() -> Arc<MemoryLogDisk> {
        Arc::default()
    }

    /// Returns an independent copy of the disk, as a volume snapshot would.
    pub fn duplicate(&self) -> Arc<MemoryLogDisk> {
        Arc::new(Self { groups: Mutex::new(self.groups.lock().clone()) })
    }

    /// Simulates losing the end of the Raft log. This marks all groups as corrupt, because the
    /// on-disk log could not tell which groups owned the lost records.
    pub fn corrupt_tail(&self) {
        self.groups.lock().values_mut().for_each(|state| state.is_corrupt = true);
    }
}

impl MemoryLog {
    /// Opens the log on `disk`. `notify` is called whenever a write is waiting to be synced.
    pub fn new(disk: Arc<MemoryLogDisk>, notify: WriteNotifier) -> MemoryLog {
        let visible = disk.groups.lock().clone();
        let inner = Inner { visible, pending: VecDeque::new(), failure: None, closed: false };
        MemoryLog { disk, inner: Mutex::new(inner), notify }
    }

    /// Returns the number of writes waiting for a sync.
    pub fn pending(&self) -> usize {
        self.inner.lock().pending.len()
    }

    /// Syncs the oldest pending write and runs its callback. Returns `false` if no write is
    /// pending.
    pub fn sync_next(&self) -> bool {
        self.sync_up_to(1) == 1
    }

    /// Syncs all pending writes, runs their callbacks in order, and returns their number. Writes
    /// made by the callbacks wait for the next sync.
    pub fn sync(&self) -> usize {
        self.sync_up_to(usize::MAX)
    }

    /// Simulates a crash that loses all unsynced changes except the first `surviving_writes`.
    ///
    /// A real disk may also persist writes that were never confirmed. Each entry of an append
    /// counts as one change. Pending callbacks are dropped, and later calls fail with
    /// [`Error::Closed`]. The disk can be reopened.
    pub fn crash(&self, surviving_writes: usize) {
        let pending = {
            let mut inner = self.inner.lock();
            inner.closed = true;
            std::mem::take(&mut inner.pending)
        };
        let mut groups = self.disk.groups.lock();
        let mut remaining = surviving_writes;
        for (op, _) in &pending {
            match op {
                _ if remaining == 0 => break,
                WriteOp::Append(group, entries) => {
                    let written = entries.len().min(remaining);
                    remaining -= written;
                    apply(&mut groups, &WriteOp::Append(*group, entries[..written].to_vec()));
                }
                op => {
                    remaining -= 1;
                    apply(&mut groups, op);
                }
            }
        }
    }

    /// Marks every group corrupt while the log is open, as if a scrub had found corruption. The
    /// groups reject writes until they are dropped.
    pub fn inject_corruption(&self) {
        self.inner.lock().visible.values_mut().for_each(|state| state.is_corrupt = true);
        self.disk.corrupt_tail();
    }

    /// Corrupts every group in a way that only a scrub detects.
    pub fn inject_latent_corruption(&self) {
        self.inner.lock().visible.values_mut().for_each(|state| state.has_latent_corruption = true);
    }

    /// Simulates a permanent disk failure. Pending writes fail with `error`, and later writes with
    /// [`Error::FailSafe`]. Reads still succeed.
    pub fn fail(&self, error: Error) {
        let pending = {
            let mut inner = self.inner.lock();
            inner.failure = Some(error.clone());
            std::mem::take(&mut inner.pending)
        };
        for (_, done) in pending {
            done(Err(error.clone()));
        }
    }

    fn sync_up_to(&self, count: usize) -> usize {
        let synced: Vec<WriteCallback> = {
            let mut inner = self.inner.lock();
            let count = count.min(inner.pending.len());
            let mut groups = self.disk.groups.lock();
            let synced = inner.pending.drain(..count).map(|(op, done)| {
                apply(&mut groups, &op);
                done
            });
            synced.collect()
        };
        let count = synced.len();
        for done in synced {
            done(Ok(()));
        }
        count
    }

    fn write(&self, group: GroupId, op: WriteOp, done: WriteCallback) {
        let corruption = self.corruption(group).filter(|_| !matches!(op, WriteOp::Drop(_)));
        let rejected = {
            let mut inner = self.inner.lock();
            match (inner.closed, &inner.failure, corruption) {
                (true, ..) => Some((Error::Closed, done)),
                (false, Some(_), _) => Some((Error::FailSafe, done)),
                (false, None, Some(corruption)) => Some((corruption, done)),
                (false, None, None) => {
                    apply(&mut inner.visible, &op);
                    inner.pending.push_back((op, done));
                    None
                }
            }
        };
        match rejected {
            Some((error, done)) => done(Err(error)),
            None => (self.notify)(),
        }
    }

    fn read_entries(
        &self,
        group: GroupId,
        range: Range<u64>,
        max_bytes: usize,
    ) -> Result<Vec<LogEntry>, Error> {
        let inner = self.inner.lock();
        if inner.closed {
            return Err(Error::Closed);
        }
        let Some(state) = inner.visible.get(&group) else { return Ok(Vec::new()) };
        let end = state.last().map_or(0, |last| last.index.saturating_add(1)).min(range.end);
        if range.start >= range.end {
            return Ok(Vec::new());
        }
        if let Some(purged) = state.purged.filter(|purged| range.start <= purged.index) {
            return Err(Error::Purged { purged: purged.index });
        }
        let mut bytes = 0usize;
        let from = state.entries.partition_point(|entry| entry.position.index < range.start);
        let selected = state.entries.range(from..).take_while(|entry| {
            let fits = bytes == 0 || bytes + entry.payload.len() <= max_bytes;
            bytes += entry.payload.len().max(1);
            fits && entry.position.index < end
        });
        Ok(selected.cloned().collect())
    }
}

impl MemoryGroup {
    fn last(&self) -> Option<LogPosition> {
        self.entries.back().map(|entry| entry.position).or(self.purged)
    }
}

fn apply(groups: &mut Groups, op: &WriteOp) {
    match op {
        // An append without entries changes nothing. In particular, it must not create the group.
        WriteOp::Append(_, entries) if entries.is_empty() => (),
        WriteOp::Append(group, entries) => {
            let state = groups.entry(*group).or_default();
            for entry in entries {
                let is_contiguous = match state.last() {
                    Some(last) => last.index + 1 == entry.position.index,
                    // The first entry of a group may have any index.
                    None => true,
                };
                assert!(
                    is_contiguous,
                    "entry {:?} does not follow {:?}",
                    entry.position,
                    state.last()
                );
                state.entries.push_back(entry.clone());
            }
        }
        WriteOp::Vote(group, vote) => groups.entry(*group).or_default().vote = Some(vote.clone()),
        WriteOp::Truncate(group, index) => {
            if let Some(state) = groups.get_mut(group) {
                let end = index.map_or(0, |index| index.saturating_add(1));
                let retained_count =
                    state.entries.partition_point(|entry| entry.position.index < end);
                state.entries.truncate(retained_count);
            }
        }
        WriteOp::Purge(group, up_to) => {
            let state = groups.entry(*group).or_default();
            if state.purged.is_none_or(|purged| purged.index < up_to.index) {
                let purged_count =
                    state.entries.partition_point(|e| e.position.index <= up_to.index);
                state.entries.drain(..purged_count);
                state.purged = Some(*up_to);
            }
        }
        WriteOp::Drop(group) => {
            groups.remove(group);
        }
    }
}

impl LogStore for MemoryLog {
    fn groups(&self) -> Vec<GroupId> {
        self.inner.lock().visible.keys().copied().collect()
    }

    fn group(&self, group: GroupId) -> GroupLogState {
        let inner = self.inner.lock();
        let state = inner.visible.get(&group);
        let summary = state.map(|state| GroupLogState {
            vote: state.vote.clone(),
            purged: state.purged,
            last: state.last(),
        });
        summary.unwrap_or_default()
    }

    fn bytes_after(&self, group: GroupId, index: u64) -> u64 {
        let inner = self.inner.lock();
        let entries = inner.visible.get(&group).into_iter().flat_map(|state| &state.entries);
        let after = entries.filter(|entry| entry.position.index > index);
        after.map(|entry| entry.payload.len() as u64).sum()
    }

    fn index_before_tail(&self, group: GroupId, bytes: u64) -> u64 {
        let inner = self.inner.lock();
        let entries =
            inner.visible.get(&group).into_iter().flat_map(|state| state.entries.iter().rev());
        let mut total_bytes = 0;
        for entry in entries {
            total_bytes += entry.payload.len() as u64;
            if total_bytes > bytes {
                return entry.position.index;
            }
        }
        0
    }

    fn append(&self, group: GroupId, entries: Vec<LogEntry>, done: WriteCallback) {
        self.write(group, WriteOp::Append(group, entries), done);
    }

    fn save_vote(&self, group: GroupId, vote: Bytes, done: WriteCallback) {
        self.write(group, WriteOp::Vote(group, vote), done);
    }

    fn truncate_after(&self, group: GroupId, index: Option<u64>, done: WriteCallback) {
        self.write(group, WriteOp::Truncate(group, index), done);
    }

    fn purge(&self, group: GroupId, up_to: LogPosition, done: WriteCallback) {
        self.write(group, WriteOp::Purge(group, up_to), done);
    }

    fn drop_group(&self, group: GroupId, done: WriteCallback) {
        self.write(group, WriteOp::Drop(group), done);
    }

    fn read(
        &self,
        group: GroupId,
        range: Range<u64>,
        max_bytes: usize,
    ) -> Pin<Box<dyn Future<Output = Result<Vec<LogEntry>, Error>> + Send>> {
        Box::pin(ready(self.read_entries(group, range, max_bytes)))
    }

    fn corruption(&self, group: GroupId) -> Option<Error> {
        let inner = self.inner.lock();
        let is_corrupt = inner.visible.get(&group).is_some_and(|state| state.is_corrupt);
        let reason = "the log is unreadable after this Raft group's last known record, so the \
                      group may have lost later records";
        is_corrupt.then(|| Error::Corruption { path: PathBuf::new(), offset: 0, reason })
    }

    fn scrub(&self, _max_bytes: usize) -> Result<ScrubStep, Error> {
        for state in self.inner.lock().visible.values_mut() {
            state.is_corrupt |= state.has_latent_corruption;
        }
        Ok(ScrubStep { is_last: true, ..ScrubStep::default() })
    }

    fn health(&self) -> StoreHealth {
        self.inner.lock().failure.clone().map_or(StoreHealth::Healthy, StoreHealth::FailSafe)
    }

    fn close(&self) {
        self.sync();
        self.inner.lock().closed = true;
    }
}

#[cfg(test)]
mod tests {
    //! Tests of the simulated syncs, crashes and failures of the in-memory log.

    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    };

    use bytes::Bytes;

    use super::{MemoryLog, MemoryLogDisk};
    use crate::{Error, GroupId, LogEntry, LogPosition, LogStore, StoreHealth};

    const GROUP: GroupId = GroupId(3);

    fn entry(index: u64) -> LogEntry {
        LogEntry {
            position: LogPosition { term: 1, index },
            payload: Bytes::from(index.to_string()),
        }
    }

    fn counting_callback(counter: &Arc<AtomicUsize>) -> crate::WriteCallback {
        let counter = counter.clone();
        Box::new(move |result| {
            result.expect("the write should succeed");
            counter.fetch_add(1, Ordering::SeqCst);
        })
    }

    fn noop_notifier() -> crate::WriteNotifier {
        Box::new(|| ())
    }

    fn last(log: &MemoryLog) -> Option<u64> {
        log.group(GROUP).last.map(|last| last.index)
    }

    #[test]
    fn callback_runs_only_after_explicit_sync() {
        let (disk, notifications, done) =
            (MemoryLogDisk::new(), Arc::new(AtomicUsize::new(0)), Arc::default());
        let counter = notifications.clone();
        let notify = Box::new(move || {
            counter.fetch_add(1, Ordering::SeqCst);
        });
        let log = MemoryLog::new(disk, notify);
        log.append(GROUP, vec![entry(1)], counting_callback(&done));
        log.append(GROUP, vec![entry(2)], counting_callback(&done));
        assert_eq!((log.pending(), notifications.load(Ordering::SeqCst)), (2, 2));
        assert_eq!((last(&log), done.load(Ordering::SeqCst)), (Some(2), 0));
        assert!(log.sync_next());
        assert_eq!((log.pending(), done.load(Ordering::SeqCst)), (1, 1));
        assert_eq!(log.sync(), 1);
        assert!(!log.sync_next());
        assert_eq!(done.load(Ordering::SeqCst), 2);
    }

    #[test]
    fn crash_drops_unsynced_writes() {
        let (disk, done) = (MemoryLogDisk::new(), Arc::default());
        let log = MemoryLog::new(disk.clone(), noop_notifier());
        log.append(GROUP, vec![entry(1)], counting_callback(&done));
        log.sync();
        log.append(GROUP, vec![entry(2)], counting_callback(&done));
        log.save_vote(GROUP, Bytes::from_static(b"vote"), counting_callback(&done));
        log.crash(0);
        assert_eq!(done.load(Ordering::SeqCst), 1);
        log.append(GROUP, vec![], Box::new(|result| assert!(matches!(result, Err(Error::Closed)))));
        let log = MemoryLog::new(disk, noop_notifier());
        assert_eq!((last(&log), log.group(GROUP).vote), (Some(1), None));
    }

    #[test]
    fn crash_can_retain_prefix_of_unsynced_writes() {
        let expected =
            [(0, None, None), (2, Some(2), None), (3, Some(3), None), (4, Some(3), Some("v"))];
        for (surviving_writes, index, vote) in expected {
            let (disk, done) = (MemoryLogDisk::new(), Arc::default());
            let log = MemoryLog::new(disk.clone(), noop_notifier());
            log.append(GROUP, vec![entry(1), entry(2), entry(3)], counting_callback(&done));
            log.save_vote(GROUP, Bytes::from_static(b"v"), counting_callback(&done));
            log.crash(surviving_writes);
            let log = MemoryLog::new(disk, noop_notifier());
            assert_eq!((last(&log), log.group(GROUP).vote), (index, vote.map(Bytes::from)));
        }
    }

    #[test]
    fn disk_failure_fails_pending_writes_but_not_reads() {
        let log = MemoryLog::new(MemoryLogDisk::new(), noop_notifier());
        log.append(GROUP, vec![entry(1)], Box::new(|r| assert!(matches!(r, Err(Error::Closed)))));
        log.fail(Error::Closed);
        assert!(matches!(log.health(), StoreHealth::FailSafe(_)));
        log.append(GROUP, vec![entry(2)], Box::new(|r| assert!(matches!(r, Err(Error::FailSafe)))));
        assert_eq!(last(&log), Some(1));
    }
}
