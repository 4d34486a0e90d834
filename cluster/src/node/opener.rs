//! Opens the stored state of a local replica and starts its Raft instance.

use std::{io, sync::Arc};

use heliograph_storage::{GroupId, GroupState};
use heliograph_transport::BoxFuture;

use crate::{
    control::splits::StateOpener,
    messaging::leader::Leader,
    metadata::group_ids::{METADATA_GROUP, group_of},
    model::ShardId,
    process::{NodeFailure, Process},
    recovery::integrity::IntegrityChecker,
    replication::{
        membership::Membership,
        raft::{
            GroupKind, GroupLog, GroupNetworkFactory, RaftGroup, ReplicaIntegrity, ReplicaState,
            RevertedReplicas, SnapshotTransfers, WriteStall, raft_id,
        },
        replicas::Replicas,
    },
    runtime::spawn_blocking,
};

/// The reason why a local replica could not be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OpenError {
    /// The replica's data on disk is corrupt.
    #[error("the replica is corrupt: {0}")]
    Corrupt(Arc<str>),
    /// The error is fatal for the whole node.
    #[error(transparent)]
    Fatal(#[from] NodeFailure),
}

component! {
    /// Opens replicas and connects them to the state that all Raft groups share.
    pub(crate) struct ReplicaOpener {
        process: Arc<Process>,
        membership: Arc<Membership>,
        replicas: Arc<Replicas>,
        checker: Arc<IntegrityChecker>,
        reverted: Arc<RevertedReplicas>,
        leader: Arc<Leader>,
    } state {
        raft_config: Arc<openraft::Config> = process.config.raft_config(),
        /// Limits the number of snapshots that are sent to peers concurrently.
        snapshot_transfers: Arc<SnapshotTransfers> = SnapshotTransfers::new(
            &membership.catch_up,
            process.config.raft.max_concurrent_snapshots,
        ),
        /// Throttles the application of entries when checkpoints fall behind.
        write_stall: Arc<WriteStall> =
            Arc::new(WriteStall::new(process.config.checkpoint.max_unflushed_bytes)),
    }
}

impl ReplicaOpener {
    /// Opens the stored state of the metadata group, which may be empty, and starts its Raft
    /// instance.
    pub(crate) async fn start_metadata(
        &self,
        incarnation: u32,
    ) -> Result<Arc<RaftGroup>, OpenError> {
        let kind = GroupKind::Meta(self.membership.topology.clone());
        self.start_group(METADATA_GROUP, self.open_state(METADATA_GROUP, kind, incarnation).await)
            .await
    }

    /// Starts the Raft instance of a group with the result of opening its state.
    pub(crate) async fn start_group(
        &self,
        id: GroupId,
        state: io::Result<Arc<ReplicaState>>,
    ) -> Result<Arc<RaftGroup>, OpenError> {
        let opened = async { self.start_raft(id, state?).await }.await;
        let group = opened.map_err(|error| self.classify_open_error(&error))?;
        let previous = self.replicas.groups.write().insert(id, Arc::clone(&group));
        assert!(
            previous.is_none(),
            "group {} is already running, and two replicas must not share a log",
            id.0
        );
        Ok(group)
    }

    async fn open_state(
        &self,
        id: GroupId,
        kind: GroupKind,
        incarnation: u32,
    ) -> io::Result<Arc<ReplicaState>> {
        if let Some(corruption) = self.replicas.stores.log.corruption(id) {
            return Err(io::Error::other(corruption));
        }
        let snapshots = Arc::clone(&self.replicas.stores.snapshots);
        let log = GroupLog::new(Arc::clone(&self.replicas.stores.log), id, incarnation);
        let log = log.with_tracer(self.process.config.tracer.as_ref());
        let rows = Arc::clone(&self.replicas.stores.state);
        // Open the group's state on a blocking thread, because that reads rows from disk. It can
        // take a second, or much longer if a snapshot is installed.
        let state =
            spawn_blocking(move || GroupState::open(rows, id)).await.map_err(io::Error::other)?;
        let write_stall = Arc::clone(&self.write_stall);
        let replica_state =
            ReplicaState::open(kind, state, id, snapshots, log, write_stall).await?;
        let replica_state = replica_state.with_disk_space(&self.checker.health.disk.space);
        let integrity = replica_state.integrity();
        if let ReplicaIntegrity::Corrupt(reason) = integrity {
            return Err(io::Error::other(reason));
        }
        let replica_state = Arc::new(replica_state);
        if integrity == ReplicaIntegrity::SnapshotMissing {
            tracing::error!(group = id.0, "snapshot is corrupt or missing, writing a new one");
            // Write a new snapshot before starting Raft, because Raft assumes that a snapshot
            // contains all purged log entries.
            replica_state.write_snapshot().await?;
        }
        Ok(replica_state)
    }

    async fn start_raft(
        &self,
        id: GroupId,
        replica_state: Arc<ReplicaState>,
    ) -> io::Result<Arc<RaftGroup>> {
        let log = replica_state.log().clone();
        let incarnation = log.incarnation();
        let network = GroupNetworkFactory {
            network: Arc::clone(&self.membership.network),
            group: id,
            topology: self.membership.topology.subscribe(),
            log: log.clone(),
            snapshots: Arc::clone(&self.replicas.stores.snapshots),
            snapshot_transfers: Arc::clone(&self.snapshot_transfers),
            log_holds: Arc::default(),
            follower_acks: Arc::default(),
            lease: Arc::default(),
            reverted: Arc::clone(&self.reverted),
            disk_stalled: self.checker.health.disk.stall_flag(),
            gate: self.checker.replica_gate(id, incarnation),
        };
        let raft_id = raft_id(self.membership.local_id(), incarnation);
        let config = Arc::clone(&self.raft_config);
        let tasks = self.process.tasks.clone();
        RaftGroup::start(id, raft_id, config, network, log, replica_state, tasks).await
    }

    /// Classifies an error from opening a replica. If the node's stores still work, only this
    /// replica is corrupt. Otherwise the error is fatal for the node.
    fn classify_open_error(&self, error: &io::Error) -> OpenError {
        let reason: Arc<str> = error.to_string().into();
        match self.replicas.is_storage_healthy() {
            true => OpenError::Corrupt(reason),
            false => NodeFailure::DiskUnusable { reason }.into(),
        }
    }
}

impl StateOpener for ReplicaOpener {
    fn open_shard(
        &self,
        shard: ShardId,
        incarnation: u32,
    ) -> BoxFuture<'_, io::Result<Arc<ReplicaState>>> {
        Box::pin(async move {
            let topology = self.membership.topology();
            let topology = topology.ok_or_else(|| io::Error::other("the metadata is missing"))?;
            let (limits, observer) = (topology.settings.shard_config, self.leader.clone());
            let kind = GroupKind::Shard { shard, limits, observer };
            self.open_state(group_of(shard), kind, incarnation).await
        })
    }
}
