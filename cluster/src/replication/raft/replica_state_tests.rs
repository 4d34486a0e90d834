//! Tests of `ReplicaState`: reads between entries, snapshot races, throttling and digests.

use std::{
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use heliograph_storage::{
    BlobId, GroupId, GroupState, LogStore, MemoryLog, MemoryLogDisk, MemorySnapshotDisk,
    MemoryStateDisk, MemoryStore, SnapshotInfo, SnapshotStore,
};
use openraft::{EntryPayload, entry::RaftEntry};
use parking_lot::Mutex;

use super::{
    leadership::{Leadership, ShardObserver},
    log_store::{GroupLog, log_id},
    replica_integrity::ReplicaIntegrity,
    replica_state::{GroupKind, Proposer, ReplicaState},
    state_machine::GroupStateMachine,
    types::{CommittedLeaderId, Entry, EntryData, LogId},
    write_stall::WriteStall,
};
use crate::{
    machine::{
        Command, CommandBatch, Effect, MailboxCounts, ShardConfig, queries,
        test_support::{mailbox, message, with_blob},
    },
    model::ShardId,
    runtime::watch,
};

const MAX_UNFLUSHED_BYTES: usize = 1 << 20;
const GROUP: GroupId = GroupId(0);

struct Replica {
    state: Arc<ReplicaState>,
    log: GroupLog,
    snapshots: Arc<SnapshotStore>,
    write_stall: Arc<WriteStall>,
}

/// Returns a metadata replica that has applied blank entries up to `index`.
async fn replica(index: u64) -> Replica {
    replica_with_kind(GroupKind::Meta(watch::Sender::new(None)), index).await
}

/// Returns a replica of the given kind that has applied blank entries up to `index`.
async fn replica_with_kind(kind: GroupKind, index: u64) -> Replica {
    let synced = Arc::new(tokio::sync::Notify::new());
    let wake = Arc::clone(&synced);
    let log = Arc::new(MemoryLog::new(MemoryLogDisk::new(), Box::new(move || wake.notify_one())));
    let disk = Arc::clone(&log);
    tokio::spawn(async move {
        loop {
            synced.notified().await;
            disk.sync();
        }
    });
    let store = MemoryStore::open(&MemoryStateDisk::new());
    let store = GroupState::open(Arc::new(store), GROUP).unwrap();
    let snapshots = Arc::new(SnapshotStore::open_memory(&MemorySnapshotDisk::new()).unwrap());
    let log = GroupLog::new(log as Arc<dyn LogStore>, GROUP, 0);
    let write_stall = Arc::new(WriteStall::new(MAX_UNFLUSHED_BYTES));
    let state = ReplicaState::open(
        kind,
        store,
        GROUP,
        snapshots.clone(),
        log.clone(),
        Arc::clone(&write_stall),
    );
    let state = state.await.unwrap();
    for index in 1..=index {
        let log_id = LogId { leader_id: CommittedLeaderId::new(1), index };
        state.apply(Entry::new(log_id, EntryPayload::Blank), Proposer::Local).unwrap();
    }
    Replica { state: Arc::new(state), log, snapshots, write_stall }
}

/// Writes a snapshot of `source` and stores it on `target` without installing it.
async fn transfer_snapshot(source: &Replica, target: &Replica) -> SnapshotInfo {
    let (_, info) = source.state.write_snapshot().await.unwrap();
    let bytes = usize::try_from(info.bytes).unwrap();
    let content = source.snapshots.read_chunk(&info, 0, bytes).unwrap();
    let mut receiver = target.snapshots.receive(GROUP, info.applied, info.bytes).unwrap();
    receiver.append(0, content).unwrap();
    receiver.finish().unwrap()
}

fn snapshot_index(replica: &Replica) -> u64 {
    let (meta, _) = replica.state.current_snapshot().unwrap().unwrap();
    meta.last_log_id.unwrap().index
}

/// A replica must not overwrite a snapshot from the leader with an older snapshot of its own.
/// Otherwise some purged log entries would be in no snapshot.
#[tokio::test(start_paused = true)]
async fn received_snapshot_is_not_replaced_by_older_one() {
    let (ahead, behind) = (replica(17).await, replica(14).await);
    let received = transfer_snapshot(&ahead, &behind).await;
    let writer = Arc::clone(&behind.state);
    let writing = tokio::spawn(async move { writer.write_snapshot().await });
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(snapshot_index(&behind), 17);
    behind.state.install_snapshot(received).await.unwrap();
    let (meta, _) = writing.await.unwrap().unwrap();
    assert_eq!((meta.last_log_id.unwrap().index, snapshot_index(&behind)), (17, 17));
}

/// The node reserves disk space by these sizes, and schedules checkpoints by this index.
#[tokio::test(start_paused = true)]
async fn replica_reports_its_sizes_and_last_checkpoint() {
    let state = replica(14).await.state;
    state.checkpoint().await.unwrap();
    assert_eq!(state.checkpoint_index(), 14);
    state.write_snapshot().await.unwrap();
    assert!(state.size().snapshot > 0);
    assert_eq!(state.snapshot_index(), 14);
}

/// Only a lack of space may postpone a snapshot, because the other errors do not go away.
#[tokio::test(start_paused = true)]
async fn failed_snapshot_write_is_not_reported_as_a_full_disk() {
    let replica = replica(14).await;
    replica.snapshots.crash();
    let error = replica.state.write_snapshot().await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::Other, "{error}");
}

/// A node that stops during a shard split must not start a replica from the partly copied log.
#[tokio::test(start_paused = true)]
async fn copied_log_is_an_incomplete_fork_until_it_is_completed() {
    let (parent, child) = (replica(0).await.log, replica(0).await.log);
    assert!(!child.is_incomplete_fork());
    child.purge_up_to(&LogId { leader_id: CommittedLeaderId::new(1), index: 5 }).await.unwrap();
    assert!(child.is_incomplete_fork());
    child.complete_fork(&parent).await.unwrap();
    assert!(!child.is_incomplete_fork());
}

/// Reopens the replica as a node restart would, without starting Raft.
async fn reopen(replica: Replica) -> Replica {
    let Replica { state, log, snapshots, write_stall } = replica;
    let kind = GroupKind::Meta(watch::Sender::new(None));
    let (store, snapshot_store) = (state.store().clone(), Arc::clone(&snapshots));
    let state = ReplicaState::open(
        kind,
        store,
        GROUP,
        snapshot_store,
        log.clone(),
        Arc::clone(&write_stall),
    )
    .await;
    Replica { state: Arc::new(state.unwrap()), log, snapshots, write_stall }
}

/// A replica must open without errors if its node stopped between receiving a snapshot and
/// installing it, as can happen on a slow disk. The test reopens it repeatedly, because the node
/// may also stop after installing the snapshot at startup, before Raft starts.
#[tokio::test(start_paused = true)]
async fn restart_before_snapshot_installation_is_not_corruption() {
    let (ahead, mut behind) = (replica(17).await, replica(0).await);
    transfer_snapshot(&ahead, &behind).await;
    for _ in 0..3 {
        behind = reopen(behind).await;
        assert_eq!(behind.state.integrity(), ReplicaIntegrity::Consistent);
        assert_eq!(behind.state.applied().index(), 17);
    }
}

/// When a replica reopens with a received snapshot, it must discard its uncommitted log entries,
/// including those after the snapshot's last index. Otherwise Raft would consider the log corrupt.
#[tokio::test(start_paused = true)]
async fn received_snapshot_replaces_uncommitted_entries_on_reopen() {
    let (ahead, behind) = (replica(17).await, replica(0).await);
    let uncommitted = (0..=20).map(|_| EntryPayload::Blank).collect();
    behind.log.force_append(1, 0, uncommitted).await.unwrap();
    transfer_snapshot(&ahead, &behind).await;
    let behind = reopen(behind).await;
    let last = behind.log.state().last.map(log_id);
    assert_eq!((last, last.map(|last| last.index)), (behind.state.applied().log_id, Some(17)));
}

/// `align_with_snapshot` must not hide that a log has lost entries. This matters because quorum
/// recovery calls that function before the log is checked for corruption.
#[tokio::test(start_paused = true)]
async fn truncated_log_stays_corrupt_after_receiving_snapshot() {
    let (ahead, corrupt) = (replica(17).await, replica(7).await);
    corrupt.state.checkpoint().await.unwrap();
    let remaining = (0..=3).map(|_| EntryPayload::Blank).collect();
    corrupt.log.force_append(1, 0, remaining).await.unwrap();
    transfer_snapshot(&ahead, &corrupt).await;
    let [snapshot, rows] = [&ahead, &corrupt].map(|replica| replica.state.applied().log_id);
    corrupt.log.align_with_snapshot(snapshot, rows).await.unwrap();
    assert!(matches!(reopen(corrupt).await.state.integrity(), ReplicaIntegrity::Corrupt(_)));
}

/// Applies an entry that enqueues a message in mailbox 1.
fn apply_message(state: &ReplicaState, index: u64) {
    let commands = vec![Command::Enqueue(message(1, "sender", &index.to_string(), "content"))];
    let data = CommandBatch { time_ms: 1, commands }.encode();
    let log_id = LogId { leader_id: CommittedLeaderId::new(1), index };
    let entry = Entry::new(log_id, EntryPayload::Normal(EntryData(data)));
    state.apply(entry, Proposer::Local).unwrap();
}

/// An observer that records the size of the mailbox after each enqueued message.
#[derive(Default)]
struct CountingObserver {
    state: OnceLock<Weak<ReplicaState>>,
    counts: Mutex<Vec<u32>>,
}

impl ShardObserver for CountingObserver {
    fn on_applied(&self, _: ShardId, _: u64, effects: Vec<Effect>) {
        let state = self
            .state
            .get()
            .and_then(Weak::upgrade)
            .expect("the state is set before any entry is applied");
        for effect in effects {
            let Effect::Enqueued { mailbox, .. } = effect else { continue };
            state.read(&mut |rows| {
                let counts = queries::mailbox_counts(rows, &mailbox).unwrap();
                self.counts.lock().push(counts.queues.iter().map(|lane| lane.count).sum());
            });
        }
    }

    fn on_leadership_change(&self, _: ShardId, _: &Leadership) {}
}

#[tokio::test(start_paused = true)]
async fn observer_reads_applied_message_before_checkpoint() {
    let counter = Arc::new(CountingObserver::default());
    let observer = Arc::clone(&counter) as Arc<dyn ShardObserver>;
    let kind = GroupKind::Shard { shard: ShardId(0), limits: ShardConfig::default(), observer };
    let Replica { state, .. } = replica_with_kind(kind, 0).await;
    counter.state.set(Arc::downgrade(&state)).unwrap();
    for index in 1..=3 {
        apply_message(&state, index);
    }
    assert_eq!(*counter.counts.lock(), [1, 2, 3]);
    // Reading the store directly bypasses the state machine's cache, so the new messages are
    // visible there only after a checkpoint.
    let checkpointed = || queries::mailbox_counts(&state.store().read(), &mailbox(1)).unwrap();
    assert_eq!(checkpointed(), MailboxCounts::default());
    state.checkpoint().await.unwrap();
    assert_eq!(checkpointed().queues[1].count, 3);
}

#[tokio::test(start_paused = true)]
async fn apply_is_throttled_while_checkpoints_lag() {
    let observer = Arc::new(NoopObserver) as Arc<dyn ShardObserver>;
    let kind = GroupKind::Shard { shard: ShardId(0), limits: ShardConfig::default(), observer };
    let Replica { state, write_stall, .. } = replica_with_kind(kind, 0).await;
    let measure_delay = async || {
        let start = tokio::time::Instant::now();
        state.throttle().await;
        start.elapsed()
    };
    // Pretend that other groups hold exactly `MAX_UNFLUSHED_BYTES` of changes in memory, so that any
    // further change causes a delay.
    write_stall.update(0, MAX_UNFLUSHED_BYTES);
    assert_eq!(measure_delay().await, Duration::ZERO);
    (1..=100).for_each(|index| apply_message(&state, index));
    assert!(measure_delay().await > Duration::ZERO);
    state.checkpoint().await.unwrap();
    assert_eq!(measure_delay().await, Duration::ZERO);
    apply_message(&state, 101);
    assert!(write_stall.delay().is_some());
    drop(state);
    assert!(
        write_stall.delay().is_none(),
        "dropping the replica should remove its unflushed bytes"
    );
}

/// Without this list, blob repair would have to scan the whole shard after each new blob.
#[tokio::test(start_paused = true)]
async fn acquired_blob_is_listed_for_repair() {
    let observer = Arc::new(NoopObserver) as Arc<dyn ShardObserver>;
    let kind = GroupKind::Shard { shard: ShardId(0), limits: ShardConfig::default(), observer };
    let Replica { state, .. } = replica_with_kind(kind, 0).await;
    assert_eq!(state.take_acquired(), None);
    let enqueue = with_blob(message(1, "sender", "1", "content"), 50, 500_000);
    let id = BlobId(enqueue.blob.as_ref().unwrap().blob.id);
    let data = CommandBatch { time_ms: 1, commands: vec![Command::Enqueue(enqueue)] }.encode();
    let log_id = LogId { leader_id: CommittedLeaderId::new(1), index: 1 };
    let entry = Entry::new(log_id, EntryPayload::Normal(EntryData(data)));
    state.apply(entry, Proposer::Local).unwrap();
    assert_eq!(state.take_acquired(), Some(vec![id]));
}

struct NoopObserver;

impl ShardObserver for NoopObserver {
    fn on_applied(&self, _: ShardId, _: u64, _: Vec<Effect>) {}

    fn on_leadership_change(&self, _: ShardId, _: &Leadership) {}
}

#[tokio::test(start_paused = true)]
async fn busy_replicas_record_same_digest_at_same_index() {
    use openraft::storage::RaftStateMachine as _;

    struct SilentObserver;
    impl ShardObserver for SilentObserver {
        fn on_applied(&self, _: ShardId, _: u64, _: Vec<Effect>) {}
        fn on_leadership_change(&self, _: ShardId, _: &Leadership) {}
    }

    let mut digests = Vec::new();
    for extra_checkpoint in [2, 4] {
        let observer = Arc::new(SilentObserver);
        let kind = GroupKind::Shard { shard: ShardId(0), limits: ShardConfig::default(), observer };
        let replica = replica_with_kind(kind, 0).await;
        let mut machine = GroupStateMachine(Arc::clone(&replica.state), Default::default());
        // Apply one entry per minute of the shard's clock. `DIGEST_PERIOD_MS` is 5 minutes, so each
        // replica must write a checkpoint at the fifth entry.
        for index in 1..=7 {
            let commands = vec![Command::Enqueue(message(1, "alice", &format!("m{index}"), "hi"))];
            let data = EntryData(CommandBatch { time_ms: index * 60_000, commands }.encode());
            let log_id = LogId { leader_id: CommittedLeaderId::new(1), index };
            let entry = Entry::new(log_id, EntryPayload::Normal(data));
            machine.apply(futures_util::stream::iter([Ok((entry, None))])).await.unwrap();
            if index == extra_checkpoint {
                replica.state.checkpoint().await.unwrap();
            }
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        digests.push(*replica.state.digests().last().unwrap());
    }
    assert_eq!(digests[0].0, 5);
    assert_eq!(digests[0], digests[1]);
}

/// Returns how often another task on the same thread ran while `work` was in progress.
async fn count_turns_during(work: impl Future<Output = ()>) -> usize {
    let mut turns = 0;
    let other_task = async {
        while turns < 1000 {
            turns += 1;
            tokio::task::yield_now().await;
        }
    };
    tokio::select! { biased; () = work => {}, () = other_task => {} }
    turns
}

/// Applying a long log takes seconds. Without heartbeats for that long, the node seems to be dead.
#[tokio::test(start_paused = true)]
async fn replica_that_catches_up_lets_other_tasks_run() {
    use openraft::storage::RaftStateMachine as _;

    let source = replica(0).await;
    source.log.force_append(1, 0, (0..=20).map(|_| EntryPayload::Blank).collect()).await.unwrap();
    let fork = replica(0).await;
    let replay = async { fork.state.replay_from(&source.log, 20).await.unwrap() };
    let fork_turns = count_turns_during(replay).await;

    let mut follower = GroupStateMachine(replica(0).await.state, Default::default());
    let entries = (0..=20).map(|index| LogId { leader_id: CommittedLeaderId::new(1), index });
    let entries = entries.map(|log_id| Ok((Entry::new(log_id, EntryPayload::Blank), None)));
    let apply = async { follower.apply(futures_util::stream::iter(entries)).await.unwrap() };
    let follower_turns = count_turns_during(apply).await;

    assert_eq!((fork.state.applied().index(), follower.0.applied().index()), (20, 20));
    assert!(fork_turns >= 20 && follower_turns >= 20, "{fork_turns}, {follower_turns}");
}
