//! What is read between two entries, and snapshots that arrive while others are written.

use std::{
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use heliograph_storage::{
    GroupId, GroupState, LogStore, MemoryDisk, MemoryLog, MemorySnapshotDisk, MemorySnapshots,
    MemoryStateDisk, MemoryStore, SnapshotInfo, SnapshotStore,
};
use openraft::{EntryPayload, entry::RaftEntry};
use parking_lot::Mutex;

use super::{
    backlog::{Backlog, FREE_BYTES},
    core::{GroupCore, GroupKind, Proposer},
    log_adapter::{GroupLog, log_id},
    soundness::Soundness,
    types::{CommittedLeaderId, Entry, EntryData, LogId},
};
use crate::{
    machine::{
        Command, CommandBatch, Effect, Limits, MailboxCounts, queries,
        test_support::{mailbox, message},
    },
    model::ShardId,
    shard_handle::{Leadership, ShardObserver},
    watch,
};

const GROUP: GroupId = GroupId(0);

struct Replica {
    core: Arc<GroupCore>,
    log: GroupLog,
    snapshots: Arc<MemorySnapshots>,
    backlog: Arc<Backlog>,
}

/// A replica of meta that has applied blank entries up to `index`.
async fn replica(index: u64) -> Replica {
    replica_of(GroupKind::Meta(watch::Sender::new(None)), index).await
}

/// A replica that has applied blank entries up to `index`.
async fn replica_of(kind: GroupKind, index: u64) -> Replica {
    let synced = Arc::new(tokio::sync::Notify::new());
    let wake = Arc::clone(&synced);
    let log = Arc::new(MemoryLog::new(MemoryDisk::new(), Box::new(move || wake.notify_one())));
    let disk = Arc::clone(&log);
    tokio::spawn(async move {
        loop {
            synced.notified().await;
            disk.sync();
        }
    });
    let state = MemoryStore::open(&MemoryStateDisk::new());
    let state = GroupState::open(Arc::new(state), GROUP).unwrap();
    let snapshots = Arc::new(MemorySnapshots::open(&MemorySnapshotDisk::new()).unwrap());
    let log = GroupLog::new(log as Arc<dyn LogStore>, GROUP, 0);
    let log = log.saving_history_when(&Arc::new(true.into()));
    let backlog = Arc::default();
    let core =
        GroupCore::open(kind, state, GROUP, snapshots.clone(), log.clone(), Arc::clone(&backlog));
    let core = core.await.unwrap();
    for index in 1..=index {
        let log_id = LogId { leader_id: CommittedLeaderId::new(1), index };
        core.apply(Entry::new(log_id, EntryPayload::Blank), Proposer::Here).unwrap();
    }
    Replica { core: Arc::new(core), log, snapshots, backlog }
}

/// What a snapshot of `of` is on `at`, once it has arrived there.
async fn arrive(of: &Replica, at: &Replica) -> SnapshotInfo {
    let (_, info) = of.core.write_snapshot().await.unwrap();
    let bytes = usize::try_from(info.bytes).unwrap();
    let content = of.snapshots.read_chunk(&info, 0, bytes).unwrap();
    let mut receiver = at.snapshots.receive(GROUP, info.applied, info.bytes).unwrap();
    receiver.append(0, content).unwrap();
    receiver.finish().unwrap()
}

fn current(of: &Replica) -> u64 {
    let (meta, _) = of.core.current_snapshot().unwrap().unwrap();
    meta.last_log_id.unwrap().index
}

/// Or the log would be purged up to what no snapshot holds.
#[tokio::test(start_paused = true)]
async fn a_snapshot_that_arrived_is_not_replaced_by_an_older_one() {
    let (ahead, behind) = (replica(17).await, replica(14).await);
    let arrived = arrive(&ahead, &behind).await;
    let writer = Arc::clone(&behind.core);
    let writing = tokio::spawn(async move { writer.write_snapshot().await });
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(current(&behind), 17);
    behind.core.install_snapshot(arrived).await.unwrap();
    let (meta, _) = writing.await.unwrap().unwrap();
    assert_eq!((meta.last_log_id.unwrap().index, current(&behind)), (17, 17));
}

/// The replica as the next start of its node finds it; Raft has not begun there.
async fn reopened(replica: Replica) -> Replica {
    let Replica { core, log, snapshots, backlog } = replica;
    let kind = GroupKind::Meta(watch::Sender::new(None));
    let (state, own) = (core.state().clone(), Arc::clone(&snapshots));
    let core = GroupCore::open(kind, state, GROUP, own, log.clone(), Arc::clone(&backlog)).await;
    Replica { core: Arc::new(core.unwrap()), log, snapshots, backlog }
}

/// A node on a slow disk takes a while from the one to the other, and may be asked to stop meanwhile; so
/// may one that has installed the snapshot at its start, before Raft begins.
#[tokio::test(start_paused = true)]
async fn a_stop_between_a_snapshots_arrival_and_its_installation_is_no_damage() {
    let (ahead, mut behind) = (replica(17).await, replica(0).await);
    arrive(&ahead, &behind).await;
    for _ in 0..3 {
        behind = reopened(behind).await;
        assert_eq!(behind.core.soundness(), Soundness::Sound);
        assert_eq!(behind.core.applied().index(), 17);
    }
}

/// They may reach further than the snapshot: Raft would take the log for one that is corrupt.
#[tokio::test(start_paused = true)]
async fn a_snapshot_that_had_arrived_takes_the_place_of_what_was_never_committed() {
    let (ahead, behind) = (replica(17).await, replica(0).await);
    let lost = (0..=20).map(|_| EntryPayload::Blank).collect();
    behind.log.force(1, 0, lost).await.unwrap();
    arrive(&ahead, &behind).await;
    let behind = reopened(behind).await;
    let last = behind.log.holds().last.map(log_id);
    assert_eq!((last, last.map(|last| last.index)), (behind.core.applied().log_id, Some(17)));
}

/// A recovery looks at logs that no start has judged.
#[tokio::test(start_paused = true)]
async fn a_log_that_lost_its_end_stays_damaged_when_a_snapshot_arrives() {
    let (ahead, damaged) = (replica(17).await, replica(7).await);
    damaged.core.checkpoint().await.unwrap();
    let left = (0..=3).map(|_| EntryPayload::Blank).collect();
    damaged.log.force(1, 0, left).await.unwrap();
    arrive(&ahead, &damaged).await;
    let [snapshot, rows] = [&ahead, &damaged].map(|replica| replica.core.applied().log_id);
    damaged.log.reach(snapshot, rows).await.unwrap();
    assert!(matches!(reopened(damaged).await.core.soundness(), Soundness::Damaged(_)));
}

/// Applies a message to mailbox 1.
fn send(core: &GroupCore, index: u64) {
    let commands = vec![Command::Enqueue(message(1, "sender", &index.to_string(), "content"))];
    let data = CommandBatch { time_ms: 1, commands }.encode();
    let log_id = LogId { leader_id: CommittedLeaderId::new(1), index };
    let entry = Entry::new(log_id, EntryPayload::Normal(EntryData(data)));
    core.apply(entry, Proposer::Here).unwrap();
}

/// Reads the mailbox of each message it hears of.
#[derive(Default)]
struct Listener {
    core: OnceLock<Weak<GroupCore>>,
    counts: Mutex<Vec<u32>>,
}

impl ShardObserver for Listener {
    fn applied(&self, _: ShardId, _: u64, effects: Vec<Effect>) {
        let core = self.core.get().and_then(Weak::upgrade).expect("it is set before entries come");
        for effect in effects {
            let Effect::Arrived { mailbox, .. } = effect else { continue };
            core.read(&mut |rows| {
                let counts = queries::mailbox_counts(rows, &mailbox).unwrap();
                self.counts.lock().push(counts.lanes.iter().map(|lane| lane.count).sum());
            });
        }
    }

    fn leadership(&self, _: ShardId, _: &Leadership) {}
}

#[tokio::test(start_paused = true)]
async fn who_hears_of_a_message_finds_it_in_the_rows_before_any_checkpoint() {
    let listener = Arc::new(Listener::default());
    let observer = Arc::clone(&listener) as Arc<dyn ShardObserver>;
    let kind = GroupKind::Shard { shard: ShardId(0), limits: Limits::default(), observer };
    let Replica { core, .. } = replica_of(kind, 0).await;
    listener.core.set(Arc::downgrade(&core)).unwrap();
    for index in 1..=3 {
        send(&core, index);
    }
    assert_eq!(*listener.counts.lock(), [1, 2, 3]);
    // The state alone shows mailboxes as of the last checkpoint.
    let written = || queries::mailbox_counts(&core.state().read(), &mailbox(1)).unwrap();
    assert_eq!(written(), MailboxCounts::default());
    core.checkpoint().await.unwrap();
    assert_eq!(written().lanes[1].count, 3);
}

#[tokio::test(start_paused = true)]
async fn entries_wait_while_checkpoints_cannot_keep_pace() {
    let observer = Arc::new(Nobody) as Arc<dyn ShardObserver>;
    let kind = GroupKind::Shard { shard: ShardId(0), limits: Limits::default(), observer };
    let Replica { core, backlog, .. } = replica_of(kind, 0).await;
    let paused = async || {
        let began = tokio::time::Instant::now();
        core.keep_pace().await;
        began.elapsed()
    };
    // Other groups of the node have as much as costs nobody anything.
    backlog.change(0, FREE_BYTES);
    assert_eq!(paused().await, Duration::ZERO);
    (1..=100).for_each(|index| send(&core, index));
    assert!(paused().await > Duration::ZERO);
    core.checkpoint().await.unwrap();
    assert_eq!(paused().await, Duration::ZERO);
    send(&core, 101);
    assert!(backlog.pause().is_some());
    drop(core);
    assert!(backlog.pause().is_none(), "it is gone with its replica");
}

struct Nobody;

impl ShardObserver for Nobody {
    fn applied(&self, _: ShardId, _: u64, _: Vec<Effect>) {}

    fn leadership(&self, _: ShardId, _: &Leadership) {}
}

#[tokio::test(start_paused = true)]
async fn busy_replicas_record_the_same_digest_at_the_same_index() {
    use openraft::storage::RaftStateMachine as _;

    struct Silent;
    impl ShardObserver for Silent {
        fn applied(&self, _: ShardId, _: u64, _: Vec<Effect>) {}
        fn leadership(&self, _: ShardId, _: &Leadership) {}
    }

    let mut digests = Vec::new();
    for extra_checkpoint in [2, 4] {
        let observer = Arc::new(Silent);
        let kind = GroupKind::Shard { shard: ShardId(0), limits: Limits::default(), observer };
        let replica = replica_of(kind, 0).await;
        let mut machine = super::state_adapter::GroupStateMachine(Arc::clone(&replica.core));
        // One entry per minute, so the fifth entry starts a new digest period.
        for index in 1..=7 {
            let commands = vec![Command::Enqueue(message(1, "alice", &format!("m{index}"), "hi"))];
            let data = EntryData(CommandBatch { time_ms: index * 60_000, commands }.encode());
            let log_id = LogId { leader_id: CommittedLeaderId::new(1), index };
            let entry = Entry::new(log_id, EntryPayload::Normal(data));
            machine.apply(futures_util::stream::iter([Ok((entry, None))])).await.unwrap();
            if index == extra_checkpoint {
                replica.core.checkpoint().await.unwrap();
            }
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        digests.push(*replica.core.digests().last().unwrap());
    }
    assert_eq!(digests[0].0, 5);
    assert_eq!(digests[0], digests[1]);
}
