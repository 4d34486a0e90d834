//! What the parts of one node share.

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
    admin::BackupSnapshots,
    backup::barrier::BackupBarrier,
    blobs::BlobRepairer,
    config::{Config, Stores},
    integrity::IntegrityState,
    membership::{
        controller_handle::ControllerHandle,
        failure_detector::FailureDetector,
        peer_table::{HeartbeatInfo, PeerStatus, PeerTable},
    },
    metadata::{
        features::Feature,
        member::MemberState,
        topology::{LeaderTable, LocalShards, Topology},
    },
    node::{
        disk_health::DiskHealth,
        failure::{NodeFailure, OpenError},
        message::NodeMessage,
    },
    raft::{
        GroupKind, GroupLog, GroupNetworkFactory, RaftGroup, ReplicaIntegrity, ReplicaState,
        RevertedReplicas, WriteStall, raft_id, spawn_blocking, write_durably,
    },
    watch,
};

/// A leadership on its way to another node. Until it arrives the leader takes no proposals.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaderTransfer {
    /// Who is to lead.
    pub(crate) transferee: NodeId,
    /// The term that is to end.
    pub(crate) term: u64,
    /// When it was begun.
    pub(crate) started_at: Instant,
}

/// What the parts of one node share.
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
    /// Peers' wall clocks (milliseconds since the Unix epoch) as their last beats told, and when.
    pub(crate) peer_clocks: Mutex<BTreeMap<NodeId, (u64, Instant)>>,
    /// What the controller of this node is asked, and what it tells.
    pub(crate) controller: ControllerHandle,
    /// What peers said of themselves.
    pub(crate) peer_table: PeerTable,
    /// A random number of this process.
    pub(crate) boot_id: u64,
    /// When this process began.
    pub(crate) started_at: Instant,
    /// How far peers have applied the registry, as their last beats told.
    pub(crate) peer_metadata_versions: Mutex<BTreeMap<NodeId, u64>>,
    /// Where peers are that this node was told of while it takes its place: its own registry, if it
    /// has one, may be older than they.
    pub(crate) discovered_peers: Mutex<BTreeMap<NodeId, String>>,
    /// Leaderships this node is handing over.
    pub(crate) transfers: Mutex<BTreeMap<GroupId, LeaderTransfer>>,
    /// Groups whose change of voters waits for a healthy majority. The wait is logged once.
    pub(crate) postponed_voter_changes: Mutex<BTreeSet<GroupId>>,
    /// How many snapshots may be on their way to peers.
    pub(crate) snapshot_permits: Arc<Semaphore>,
    /// Copies for backups that leaders of this node write.
    pub(crate) backup_snapshots: BackupSnapshots,
    /// Shards whose messages to others wait for a backup.
    pub(crate) backup_barrier: Arc<BackupBarrier>,
    /// Peers' replicas that lost a part of their logs unnoticed.
    pub(crate) reverted_replicas: Arc<RevertedReplicas>,
    /// What is applied and not yet written.
    pub(crate) write_stall: Arc<WriteStall>,
    pub(crate) failure: watch::Sender<Option<NodeFailure>>,
    /// Whether the disk lets this node lead.
    pub(crate) disk_health: DiskHealth,
    /// Conditions on this node that operators must know about.
    pub(crate) alarms: Alarms,
    pub(crate) stopping: CancellationToken,
    pub(crate) is_draining: AtomicBool,
    /// Whether every replica has caught up with its leader since this process began.
    pub(crate) has_caught_up: watch::Sender<bool>,
    /// Looks after the blobs of this node's replicas.
    pub(crate) blob_repairer: BlobRepairer,
    /// The mark of this node's disk.
    pub(crate) storage_id: [u8; 16],
    /// Damaged replicas, by incarnation, that wait for the registry's leave to begin anew.
    pub(crate) corrupt_replicas: Mutex<BTreeMap<GroupId, u32>>,
    /// The checks for rolled-back disks and diverged replicas.
    pub(crate) integrity: IntegrityState,
    /// Starts and stops replicas.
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

    /// Whether the cluster has switched a feature on.
    pub(crate) fn is_feature_enabled(&self, feature: Feature) -> bool {
        self.topology().is_some_and(|topology| topology.has_feature(feature))
    }

    /// All peers: the registry's, the configured ones, and those that this node was told of.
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

    /// Connects to a peer that this node was told of. Whom it knows already it need not meet, and
    /// must not keep once the registry forgets them.
    pub(crate) fn add_discovered_peer(&self, node: NodeId, address: String) {
        let is_discovered = self.discovered_peers.lock().contains_key(&node);
        if !is_discovered && self.peers().iter().any(|(peer, _)| *peer == node) {
            return;
        }
        self.discovered_peers.lock().insert(node, address);
        self.network.set_peers(self.peers());
    }

    /// Forgets whom it was told of: its registry knows them by now, or they are gone.
    pub(crate) fn clear_discovered_peers(&self) {
        if !std::mem::take(&mut *self.discovered_peers.lock()).is_empty() {
            self.network.set_peers(self.peers());
        }
    }

    /// Whether the cluster was formed with this node, as far as its configuration tells.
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

    /// How many nodes the cluster has.
    pub(crate) fn node_count(&self) -> usize {
        match self.topology() {
            Some(topology) => topology.members.len(),
            None => self.config.members.len(),
        }
    }

    /// Whether this node's disks still take writes.
    pub(crate) fn is_storage_healthy(&self) -> bool {
        self.stores.failure().is_none()
    }

    /// Ends the node; the first reason stays.
    pub(crate) fn fail(&self, failure: NodeFailure) {
        if self.stopping.is_cancelled() {
            return;
        }
        self.failure.send_if_modified(|current| {
            if current.is_some() {
                return false;
            }
            tracing::error!(%failure, "the node cannot go on");
            *current = Some(failure);
            true
        });
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed) || self.is_drain_requested(self.local_id())
    }

    /// How long this process runs.
    pub(crate) fn uptime_ms(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// What this node says of itself in a beat.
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

    /// Whether this node is short of space and its peers understand when it says so.
    pub(crate) fn reports_low_space(&self) -> bool {
        self.disk_health.is_low_on_space() && self.is_feature_enabled(Feature::HeartbeatDiskSpace)
    }

    /// Whether the registry wants `node` to lead nothing and serve nobody.
    pub(crate) fn is_drain_requested(&self, node: NodeId) -> bool {
        let topology = self.topology();
        let member = topology.as_ref().and_then(|topology| topology.member(node));
        member.is_some_and(|member| match member.state {
            MemberState::Invited | MemberState::Active => false,
            MemberState::Draining | MemberState::Leaving => true,
            // The process that was to end has ended: the registry hears of it.
            MemberState::Restarting { boot_id } => {
                node != self.local_id() || boot_id == self.boot_id
            }
        })
    }

    /// Whether `node` may be handed a leadership: it lives, stays and has space.
    pub(crate) fn can_lead(&self, node: NodeId) -> bool {
        let is_staying = !self.peer_table.is_draining(node) && !self.is_drain_requested(node);
        is_staying && !self.peer_table.is_low_on_space(node) && self.detector.lock().is_live(node)
    }

    /// Opens a group's state and starts its Raft, on its data or empty.
    pub(crate) async fn start_group(
        self: &Arc<Self>,
        id: GroupId,
        kind: GroupKind,
        incarnation: u32,
    ) -> Result<Arc<RaftGroup>, OpenError> {
        let opened = self.open_group(id, kind, incarnation).await;
        let group = opened.map_err(|error| self.classify_open_error(id, &error))?;
        let previous = self.groups.write().insert(id, Arc::clone(&group));
        assert!(previous.is_none(), "two replicas of group {} would write into one log", id.0);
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
        // Rows are read, which may take a second or, where a snapshot is installed, far longer.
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
            tracing::error!(group = id.0, "its snapshot is damaged or gone: writing another");
            // Raft takes it for granted that there is one of what was purged.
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

    /// A replica that cannot be opened on disks that work is damaged.
    fn classify_open_error(&self, id: GroupId, error: &io::Error) -> OpenError {
        let reason: Arc<str> = error.to_string().into();
        match self.is_storage_healthy() {
            true => OpenError::Corrupt(reason),
            false => NodeFailure::GroupUnusable { group: id.0, reason }.into(),
        }
    }

    /// Drops what this node holds of `group`; nothing of it runs any more. The log goes last: as
    /// long as it knows the group, the next start goes on with this.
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

    /// Lets a running replica begin anew: it is damaged. It stops at once, and begins empty as soon as the
    /// registry has given leave, which it does not where too few sound replicas would be left.
    pub(crate) fn reseed(&self, replica: &RaftGroup) {
        self.notify_actor(NodeMessage::Reseed(replica.id, replica.incarnation()));
    }

    /// Sends a message to the node actor.
    pub(crate) fn notify_actor(&self, message: NodeMessage) {
        if let Some(actor) = self.node_actor.get() {
            // The actor is gone only when the node stops.
            let _ = actor.cast(message);
        }
    }
}
