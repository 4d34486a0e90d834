//! Runs openraft's storage test suite against the on-disk stores and their in-memory fakes.

use std::{io, sync::Arc};

use super::{
    log_store::GroupLog,
    replica_state::{GroupKind, ReplicaState},
    state_machine::GroupStateMachine,
    types::{CommittedLeaderId, LogId, Membership, SnapshotMeta, StoredMembership, TypeConfig},
};
use crate::runtime::watch;
use futures_util::Stream;
use heliograph_storage::{
    GroupId, GroupState, LogStore, MemoryLog, MemoryLogDisk, MemorySnapshotDisk, MemoryStateDisk,
    MemoryStore, SegmentLog, SegmentLogConfig, SledConfig, SledStore, SnapshotInfo, SnapshotStore,
    StateStore,
};
use openraft::{
    Snapshot, StorageError,
    storage::{EntryResponder, RaftStateMachine},
    testing::log::{StoreBuilder, Suite},
};
use parking_lot::Mutex;
use tempfile::TempDir;

/// All snapshot stores created by a suite run. The suite passes snapshots between state machines,
/// so the test copies the bytes in place of the network.
type SnapshotStores = Arc<Mutex<Vec<Arc<SnapshotStore>>>>;

struct TestStateMachine {
    inner: GroupStateMachine,
    snapshot_store: Arc<SnapshotStore>,
    all_stores: SnapshotStores,
}

impl RaftStateMachine<TypeConfig> for TestStateMachine {
    type SnapshotData = SnapshotInfo;
    type SnapshotBuilder = GroupStateMachine;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        self.inner.applied_state().await
    }

    async fn apply<Entries>(&mut self, entries: Entries) -> Result<(), io::Error>
    where
        Entries: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        self.inner.apply(entries).await
    }

    async fn get_snapshot_builder(&mut self) -> GroupStateMachine {
        self.inner.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotInfo,
    ) -> Result<(), io::Error> {
        let bytes = usize::try_from(snapshot.bytes).unwrap();
        let all_stores = self.all_stores.lock().clone();
        let content =
            all_stores.iter().find_map(|store| store.read_chunk(&snapshot, 0, bytes).ok());
        let content = content.expect("one of the stores wrote the snapshot");
        let received =
            self.snapshot_store.receive(snapshot.group, snapshot.applied, snapshot.bytes);
        let mut receiver = received.unwrap();
        receiver.append(0, content).unwrap();
        self.inner.install_snapshot(meta, receiver.finish().unwrap()).await
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<Snapshot<CommittedLeaderId, Membership, SnapshotInfo>>, io::Error> {
        self.inner.get_current_snapshot().await
    }
}

async fn build_stores(
    log: Arc<dyn LogStore>,
    state: Arc<dyn StateStore>,
    snapshot_store: Arc<SnapshotStore>,
    all_stores: &SnapshotStores,
) -> (GroupLog, TestStateMachine) {
    let group = GroupId(0);
    let state = GroupState::open(state, group).unwrap();
    let kind = GroupKind::Meta(watch::Sender::new(None));
    let log = GroupLog::new(log, group, 0);
    let replica_state = ReplicaState::open(
        kind,
        state,
        group,
        Arc::clone(&snapshot_store),
        log.clone(),
        Arc::default(),
    );
    let replica_state = replica_state.await.unwrap();
    all_stores.lock().push(Arc::clone(&snapshot_store));
    let inner = GroupStateMachine(Arc::new(replica_state), Default::default());
    (log, TestStateMachine { inner, snapshot_store, all_stores: Arc::clone(all_stores) })
}

#[derive(Default)]
struct DiskStoreBuilder(SnapshotStores);

impl StoreBuilder<TypeConfig, GroupLog, TestStateMachine, TempDir> for DiskStoreBuilder {
    async fn build(
        &self,
    ) -> Result<(TempDir, GroupLog, TestStateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let config = SegmentLogConfig {
            segment_bytes: 1024 * 1024,
            ..SegmentLogConfig::new(dir.path().join("log"), 1)
        };
        let (log, _) = SegmentLog::open(config).unwrap();
        let (state, _) = SledStore::open(&dir.path().join("state"), SledConfig::default()).unwrap();
        let snapshots = SnapshotStore::open(&dir.path().join("snapshots")).unwrap();
        let (log, machine) =
            build_stores(Arc::new(log), Arc::new(state), Arc::new(snapshots), &self.0).await;
        Ok((dir, log, machine))
    }
}

#[derive(Default)]
struct MemoryStoreBuilder(SnapshotStores);

impl StoreBuilder<TypeConfig, GroupLog, TestStateMachine> for MemoryStoreBuilder {
    async fn build(&self) -> Result<((), GroupLog, TestStateMachine), StorageError<TypeConfig>> {
        let synced = Arc::new(tokio::sync::Notify::new());
        let wake = Arc::clone(&synced);
        let log = MemoryLog::new(MemoryLogDisk::new(), Box::new(move || wake.notify_one()));
        let log = Arc::new(log);
        let disk = Arc::downgrade(&log);
        tokio::spawn(async move {
            loop {
                synced.notified().await;
                let Some(log) = disk.upgrade() else { return };
                log.sync();
            }
        });
        let state = MemoryStore::open(&MemoryStateDisk::new());
        let snapshots = SnapshotStore::open_memory(&MemorySnapshotDisk::new()).unwrap();
        let (log, machine) = build_stores(log, Arc::new(state), Arc::new(snapshots), &self.0).await;
        Ok(((), log, machine))
    }
}

fn run(suite: impl Future<Output = Result<(), StorageError<TypeConfig>>>) {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    runtime.block_on(suite).unwrap();
}

#[test]
#[ignore = "slow"]
fn disk_stores_pass_openraft_suite() {
    run(Suite::test_all(DiskStoreBuilder::default()));
}

#[test]
#[ignore = "slow"]
fn memory_stores_pass_openraft_suite() {
    run(Suite::test_all(MemoryStoreBuilder::default()));
}
