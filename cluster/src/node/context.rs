//! State shared by all components of a node.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use heliograph_cluster_api::{Env, admin::Alarms};
use heliograph_storage::{Error as StorageError, GroupId, GroupState};
use heliograph_transport::{Network, NodeId};
use parking_lot::{Mutex, RwLock};
use ractor::ActorRef;
use tokio::{sync::Semaphore, time::Instant};
use tokio_util::sync::CancellationToken;

use crate::{
    LeaderTable, LocalShards,
    admin::{BackupSnapshots, controller_handle::ControllerHandle},
    blobs::BlobRepairer,
    config::{Config, Stores},
    health::disk::DiskHealth,
    integrity::IntegrityState,
    membership::{
        failure_detector::FailureDetector,
        peer_table::{HeartbeatInfo, PeerStatus, PeerTable},
    },
    metadata::{features::Feature, member::MemberState, topology::Topology},
    process::failure::{NodeFailure, OpenError},
    raft::{
        GroupKind, GroupLog, GroupNetworkFactory, RaftGroup, ReplicaIntegrity, ReplicaState,
        RevertedReplicas, WriteStall, raft_id, spawn_blocking, write_durably,
    },
    replicas::request::NodeMessage,
    shard::backup_barrier::BackupBarrier,
    watch,
};

/// A leadership transfer in progress. The leader accepts no proposals until it completes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaderTransfer {
    /// The node that should become leader.
    pub(crate) transferee: NodeId,
    /// The term in which the transfer started.
    pub(crate) term: u64,
    /// Start time of the transfer.
    pub(crate) started_at: Instant,
}

/// State shared by all components of a node.
pub(crate) struct Context {
    pub(crate) config: Config,
    pub(crate) stores: Stores,
    pub(crate) network: Arc<dyn Network>,
    pub(crate) env: Env,
    pub(crate) raft_config: Arc<openraft::Config>,
    pub(crate) groups: RwLock<BTreeMap<GroupId, Arc<RaftGroup>>>,
    pub(crate) shards: Arc<LocalShards>,
    pub(crate) leaders: Arc<LeaderTable>,
    pub(crate) topology: watch::Sender<Option<Arc<Topology>>>,
    pub(crate) detector: Mutex<FailureDetector>,
    /// Each peer's wall clock from its last heartbeat (Unix milliseconds), with the time of
    /// receipt.
    pub(crate) peer_clocks: Mutex<BTreeMap<NodeId, (u64, Instant)>>,
    /// Handle to this node's placement controller.
    pub(crate) controller: ControllerHandle,
    /// The status that each peer reported in its last heartbeat.
    pub(crate) peer_table: PeerTable,
    /// Random id of this process.
    pub(crate) boot_id: u64,
    /// Start time of this process.
    pub(crate) started_at: Instant,
    /// The metadata version that each peer reported in its last heartbeat.
    pub(crate) peer_metadata_versions: Mutex<BTreeMap<NodeId, u64>>,
    /// Peer addresses learned from redirects while joining. The local metadata may be too old to
    /// contain these peers.
    pub(crate) discovered_peers: Mutex<BTreeMap<NodeId, String>>,
    /// Leadership transfers that this node has started.
    pub(crate) transfers: Mutex<BTreeMap<GroupId, LeaderTransfer>>,
    /// Groups whose change of voters waits for a healthy majority. The wait is logged once.
    pub(crate) postponed_voter_changes: Mutex<BTreeSet<GroupId>>,
    /// Limits the number of snapshots that are sent to peers concurrently.
    pub(crate) snapshot_permits: Arc<Semaphore>,
    /// Snapshots that this node's leaders write for backups.
    pub(crate) backup_snapshots: BackupSnapshots,
    /// Pauses shard outboxes while a backup is taken.
    pub(crate) backup_barrier: Arc<BackupBarrier>,
    /// Replicas on peers that have lost acknowledged log entries.
    pub(crate) reverted_replicas: Arc<RevertedReplicas>,
    /// Throttles the application of entries when checkpoints fall behind.
    pub(crate) write_stall: Arc<WriteStall>,
    pub(crate) failure: watch::Sender<Option<NodeFailure>>,
    /// Failure, stall and free space status of the local disk.
    pub(crate) disk_health: DiskHealth,
    /// Conditions on this node that operators must know about.
    pub(crate) alarms: Alarms,
    pub(crate) stopping: CancellationToken,
    pub(crate) is_draining: AtomicBool,
    /// Whether every replica has caught up with its leader since this process started.
    pub(crate) has_caught_up: watch::Sender<bool>,
    /// Fetches missing blobs and deletes unreferenced ones for local replicas.
    pub(crate) blob_repairer: BlobRepairer,
    /// Random id of this node's data directory.
    pub(crate) storage_id: [u8; 16],
    /// The incarnation of each corrupt replica that is waiting to be re-seeded.
    pub(crate) corrupt_replicas: Mutex<BTreeMap<GroupId, u32>>,
    /// The checks for rolled-back disks and diverged replicas.
    pub(crate) integrity: IntegrityState,
    /// The actor that starts and stops local replicas.
    pub(crate) node_actor: OnceLock<ActorRef<NodeMessage>>,
}

impl Context {
    pub(crate) fn local_id(&self) -> NodeId {
        self.config.node
    }

    pub(crate) fn group(&self, group: GroupId) -> Option<Arc<RaftGroup>> {
        self.groups.read().get(&group).cloned()
    }

    pub(crate) fn all_groups(&self) -> Vec<Arc<RaftGroup>> {
        self.groups.read().values().cloned().collect()
    }

    pub(crate) fn topology(&self) -> Option<Arc<Topology>> {
        self.topology.borrow().clone()
    }

    /// Returns `true` if the feature is enabled in the cluster.
    pub(crate) fn is_feature_enabled(&self, feature: Feature) -> bool {
        self.topology().is_some_and(|topology| topology.has_feature(feature))
    }

    /// Returns all peers and their addresses, from the configuration, the topology and join
    /// redirects.
    pub(crate) fn peers(&self) -> Vec<(NodeId, String)> {
        let mut peers: BTreeMap<NodeId, String> =
            self.config.members.iter().map(|member| (member.id, member.address.clone())).collect();
        if let Some(topology) = self.topology() {
            for member in &topology.members {
                peers.entry(member.id).or_insert_with(|| member.address.clone());
            }
        }
        for (node, address) in &*self.discovered_peers.lock() {
            peers.entry(*node).or_insert_with(|| address.clone());
        }
        peers.remove(&self.local_id());
        peers.into_iter().collect()
    }

    /// Connects to a peer learned from a redirect. Known peers are not added, so that removing them
    /// from the topology also disconnects them.
    pub(crate) fn add_discovered_peer(&self, node: NodeId, address: String) {
        let is_discovered = self.discovered_peers.lock().contains_key(&node);
        if !is_discovered && self.peers().iter().any(|(peer, _)| *peer == node) {
            return;
        }
        self.discovered_peers.lock().insert(node, address);
        self.network.set_peers(self.peers());
    }

    /// Forgets the peers learned from redirects. By now they are either in the topology or removed.
    pub(crate) fn clear_discovered_peers(&self) {
        if !std::mem::take(&mut *self.discovered_peers.lock()).is_empty() {
            self.network.set_peers(self.peers());
        }
    }

    /// Returns `true` if the configuration lists this node as an initial member.
    pub(crate) fn is_initial_member(&self) -> bool {
        self.config.members.iter().any(|member| member.id == self.local_id())
    }

    /// Returns the number of replicas that each shard should have.
    pub(crate) fn replication_factor(&self, topology: &Topology) -> u8 {
        match topology.settings.replicas {
            0 => self.config.replicas,
            replicas => replicas,
        }
    }

    /// Returns the number of nodes in the cluster.
    pub(crate) fn node_count(&self) -> usize {
        match self.topology() {
            Some(topology) => topology.members.len(),
            None => self.config.members.len(),
        }
    }

    /// Returns `true` if all stores still accept writes.
    pub(crate) fn is_storage_healthy(&self) -> bool {
        self.stores.failure().is_none()
    }

    /// Records a fatal node failure. Only the first failure is kept, and failures during shutdown
    /// are ignored.
    pub(crate) fn fail(&self, failure: NodeFailure) {
        if self.stopping.is_cancelled() {
            return;
        }
        self.failure.send_if_modified(|current| {
            if current.is_some() {
                return false;
            }
            tracing::error!(%failure, "fatal node failure");
            *current = Some(failure);
            true
        });
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed) || self.is_drain_requested(self.local_id())
    }

    /// Returns the process uptime in milliseconds.
    pub(crate) fn uptime_ms(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns the status that this node reports in its heartbeats.
    pub(crate) fn heartbeat_info(&self) -> HeartbeatInfo {
        let status = match self.not_ready_reason() {
            _ if self.is_draining() => PeerStatus::Draining,
            _ if self.reports_low_space() => PeerStatus::LowSpace,
            None => PeerStatus::Ready,
            Some(_) => PeerStatus::NotReady,
        };
        HeartbeatInfo {
            boot_id: self.boot_id,
            uptime_ms: self.uptime_ms(),
            status,
            client_url: self.config.client_url.clone(),
        }
    }

    /// Returns `true` if this node is low on disk space and its peers support that heartbeat
    /// status.
    pub(crate) fn reports_low_space(&self) -> bool {
        self.disk_health.is_low_on_space() && self.is_feature_enabled(Feature::HeartbeatDiskSpace)
    }

    /// Returns `true` if the metadata requires `node` to give up its leaderships and clients.
    pub(crate) fn is_drain_requested(&self, node: NodeId) -> bool {
        let topology = self.topology();
        let member = topology.as_ref().and_then(|topology| topology.member(node));
        member.is_some_and(|member| match member.state {
            MemberState::Invited | MemberState::Active => false,
            MemberState::Draining | MemberState::Leaving => true,
            // A different boot id means that this node has already restarted, although the metadata
            // does not show it yet.
            MemberState::Restarting { boot_id } => {
                node != self.local_id() || boot_id == self.boot_id
            }
        })
    }

    /// Returns `true` if `node` can take over a leadership: it is live, is not draining and has
    /// disk space.
    pub(crate) fn can_lead(&self, node: NodeId) -> bool {
        let is_staying = !self.peer_table.is_draining(node) && !self.is_drain_requested(node);
        is_staying && !self.peer_table.is_low_on_space(node) && self.detector.lock().is_live(node)
    }

    /// Opens a group's stored state, which may be empty, and starts its Raft instance.
    pub(crate) async fn start_group(
        self: &Arc<Self>,
        id: GroupId,
        kind: GroupKind,
        incarnation: u32,
    ) -> Result<Arc<RaftGroup>, OpenError> {
        let opened = self.open_group(id, kind, incarnation).await;
        let group = opened.map_err(|error| self.classify_open_error(id, &error))?;
        let previous = self.groups.write().insert(id, Arc::clone(&group));
        assert!(
            previous.is_none(),
            "group {} is already running, and two replicas must not share a log",
            id.0
        );
        Ok(group)
    }

    async fn open_group(
        &self,
        id: GroupId,
        kind: GroupKind,
        incarnation: u32,
    ) -> Result<Arc<RaftGroup>, io::Error> {
        if let Some(corruption) = self.stores.log.corruption(id) {
            return Err(io::Error::other(corruption));
        }
        let snapshots = Arc::clone(&self.stores.snapshots);
        let log = GroupLog::new(Arc::clone(&self.stores.log), id, incarnation);
        let log = log.with_tracer(self.config.tracer.as_ref());
        let log = log.with_history_flag(&self.integrity.is_enabled);
        let rows = Arc::clone(&self.stores.state);
        // Opening reads rows from disk. That can take a second, or much longer if a snapshot is
        // installed.
        let state =
            spawn_blocking(move || GroupState::open(rows, id)).await.map_err(io::Error::other)?;
        let write_stall = Arc::clone(&self.write_stall);
        let replica_state =
            ReplicaState::open(kind, state, id, Arc::clone(&snapshots), log.clone(), write_stall)
                .await?;
        let integrity = replica_state.integrity();
        if let ReplicaIntegrity::Corrupt(reason) = integrity {
            return Err(io::Error::other(reason));
        }
        let replica_state = Arc::new(replica_state);
        if integrity == ReplicaIntegrity::SnapshotMissing {
            tracing::error!(group = id.0, "snapshot is corrupt or missing, writing a new one");
            // Raft assumes that a snapshot covers all purged log entries.
            replica_state.write_snapshot().await?;
        }
        let network = GroupNetworkFactory {
            network: Arc::clone(&self.network),
            group: id,
            snapshots,
            snapshot_permits: Arc::clone(&self.snapshot_permits),
            follower_acks: Arc::default(),
            reverted: Arc::clone(&self.reverted_replicas),
            disk_stalled: self.disk_health.stall_flag(),
            gate: self.integrity.replica_gate(id, incarnation),
        };
        let raft_id = raft_id(self.local_id(), incarnation);
        let config = Arc::clone(&self.raft_config);
        let group = RaftGroup::start(id, raft_id, config, network, log, replica_state).await?;
        Ok(group)
    }

    /// Classifies a failure to open a replica: as corruption if the stores are healthy, and as
    /// fatal otherwise.
    fn classify_open_error(&self, id: GroupId, error: &io::Error) -> OpenError {
        let reason: Arc<str> = error.to_string().into();
        match self.is_storage_healthy() {
            true => OpenError::Corrupt(reason),
            false => NodeFailure::GroupUnusable { group: id.0, reason }.into(),
        }
    }

    /// Deletes all local data of a stopped group. The log is deleted last, so that a restart can
    /// resume an interrupted deletion.
    pub(crate) async fn drop_group(&self, group: GroupId) -> Result<(), StorageError> {
        let Stores { state, snapshots, blobs, .. } = self.stores.clone();
        spawn_blocking(move || {
            blobs.drop_group(group)?;
            GroupState::open(state, group)?.erase()?;
            snapshots.remove(group);
            Ok::<_, StorageError>(())
        })
        .await?;
        write_durably(self.stores.log.as_ref(), |log, done| log.drop_group(group, done)).await
    }

    /// Stops a corrupt replica and requests a re-seed.
    ///
    /// The replica restarts empty once the metadata group approves. Approval is denied if too few
    /// healthy replicas would remain.
    pub(crate) fn reseed(&self, replica: &RaftGroup) {
        self.notify_actor(NodeMessage::Reseed(replica.id, replica.incarnation()));
    }

    /// Sends a message to the node actor.
    pub(crate) fn notify_actor(&self, message: NodeMessage) {
        if let Some(actor) = self.node_actor.get() {
            // The send fails only if the node is shutting down.
            let _ = actor.cast(message);
        }
    }
}
