//! The local replica of one Raft group: its openraft instance, log and applied state.

use std::{
    collections::BTreeSet,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use heliograph_storage::{GroupId, LogPosition, SnapshotStore};
use heliograph_tasks::Supervisor;
use heliograph_transport::{Network, NodeId};
use openraft::{
    Raft, async_runtime::WatchReceiver, errors::ClientWriteError, impls::ProgressResponder,
    raft::TransferLeaderRequest,
};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::task::coop::unconstrained;

use super::{
    append_pipeline::is_distant,
    leader_lease::LeaderLease,
    leadership::{Leadership, ProposeError, RaftRole},
    log_hold::LogHolds,
    log_store::GroupLog,
    network::GroupNetworkFactory,
    read_index::{Electorate, ReadIndex},
    replica_lag::{CommitHistory, CommitPoint},
    replica_state::ReplicaState,
    rollback_gate::ReplicaGate,
    rpc::{self, RpcKind, SnapshotBegin, SnapshotEnd, SnapshotOffset},
    scrub_request::ScrubRequest,
    snapshot_receiver::IncomingSnapshot,
    state_machine::GroupStateMachine,
    types::{EntryData, EntryResponse, LogId, TypeConfig, incarnation_of, node_of},
};
use crate::{
    health::disk_space::WriteKind,
    metadata::group_ids::METADATA_GROUP,
    runtime::{spawn_blocking, watch},
};

/// Placeholder value of `catch_up_index`. It means that the replica has not yet received a commit
/// index from a leader.
const NO_INDEX: u64 = u64::MAX;

/// Delay before a follower rejects data that does not fit on its disk. Without it, the leader would
/// send the same data many times per second.
const NO_SPACE_DELAY: Duration = Duration::from_millis(500);

pub(crate) type GroupRaft = Raft<TypeConfig, GroupStateMachine>;

/// The local replica of one Raft group. Shared through an `Arc`.
pub(crate) struct RaftGroup {
    pub(crate) id: GroupId,
    pub(crate) raft: GroupRaft,
    pub(crate) state: Arc<ReplicaState>,
    pub(crate) log: GroupLog,
    pub(crate) gate: ReplicaGate,
    pub(crate) scrub_request: ScrubRequest,
    /// The last leader, and its term, whose log was verified to contain all entries that this
    /// replica has applied.
    pub(crate) checked_leader: Mutex<Option<(NodeId, u64)>>,
    /// The replica's Raft term and last log position at startup. `has_participated` compares them
    /// with the current values.
    at_start: (u64, Option<LogPosition>),
    snapshots: Arc<SnapshotStore>,
    network: Arc<dyn Network>,
    lease: Arc<LeaderLease>,
    read_index: Arc<ReadIndex>,
    incoming_snapshot: IncomingSnapshot,
    log_holds: Arc<LogHolds>,
    leadership: watch::Sender<Leadership>,
    /// The term in which this replica last started to transfer its leadership to another node, or 0
    /// if it never did.
    transfer_term: AtomicU64,
    /// Whether the replica is permanently out of service because the node's disk failed.
    is_retired: AtomicBool,
    /// Whether the disk is stalled. A replica with a stalled disk neither leads nor serves RPCs.
    disk_stalled: Arc<AtomicBool>,
    /// The first commit index that a leader sent after startup.
    catch_up_index: AtomicU64,
    commit_history: CommitHistory,
    is_stopped: AtomicBool,
    /// Whether the group has no majority without a node that is low on disk space.
    needs_full_disk: AtomicBool,
    /// Whether the leader rejects commands that reference a blob. It does so while the group's
    /// voters are about to change.
    blobs_paused: RwLock<bool>,
}

/// While this guard exists, the group's leader rejects commands that reference a blob.
pub(crate) struct BlobPauseGuard(Arc<RaftGroup>);

impl Drop for BlobPauseGuard {
    fn drop(&mut self) {
        *self.0.blobs_paused.write() = false;
    }
}

impl RaftGroup {
    /// Starts the openraft instance for this node's replica of a Raft group.
    pub(crate) async fn start(
        id: GroupId,
        raft_id: u64,
        config: Arc<openraft::Config>,
        network: GroupNetworkFactory,
        log: GroupLog,
        state: Arc<ReplicaState>,
        tasks: Supervisor,
    ) -> io::Result<Arc<Self>> {
        let snapshots = Arc::clone(&network.snapshots);
        let log_holds = Arc::clone(&network.log_holds);
        let disk_stalled = Arc::clone(&network.disk_stalled);
        let (gate, at_start) = (network.gate.clone(), (log.term(), log.state().last));
        let (lease, transport) = (Arc::clone(&network.lease), Arc::clone(&network.network));
        let read_index = ReadIndex::new(network.clone(), raft_id, tasks.clone());
        let machine = GroupStateMachine(Arc::clone(&state), tasks);
        let raft = Raft::new(raft_id, config, network, log.clone(), machine).await;
        let raft = raft.map_err(io::Error::other)?;
        Ok(Arc::new(Self {
            id,
            raft,
            state,
            log,
            gate,
            scrub_request: ScrubRequest::default(),
            checked_leader: Mutex::default(),
            at_start,
            snapshots,
            network: transport,
            lease,
            read_index,
            incoming_snapshot: IncomingSnapshot::default(),
            log_holds,
            leadership: watch::Sender::new(Leadership::default()),
            transfer_term: AtomicU64::new(0),
            is_retired: AtomicBool::new(false),
            disk_stalled,
            catch_up_index: AtomicU64::new(NO_INDEX),
            commit_history: CommitHistory::default(),
            is_stopped: AtomicBool::new(false),
            needs_full_disk: AtomicBool::new(false),
            blobs_paused: RwLock::new(false),
        }))
    }

    /// Returns the replica's incarnation, which increases each time the replica is re-seeded.
    pub(crate) fn incarnation(&self) -> u32 {
        incarnation_of(*self.raft.node_id())
    }

    /// Permanently stops Raft and all writes for this replica.
    pub(crate) async fn stop(&self) {
        self.is_stopped.store(true, Ordering::Release);
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(group = self.id.0, %error, "Raft did not stop cleanly");
        }
        self.log.close_history();
        self.incoming_snapshot.clear();
        self.state.retire().await;
    }

    /// Returns the last log index that openraft can purge, which is the end of its latest snapshot.
    ///
    /// The snapshot on disk may be newer, because a backup writes snapshots without openraft.
    pub(crate) fn purgeable_index(&self) -> Option<u64> {
        self.raft.data_metrics().borrow_watched().snapshot.map(|last| last.index)
    }

    /// Requests a purge of the log up to `index`, or up to [`Self::purgeable_index`] if that is
    /// earlier.
    pub(crate) async fn purge_log(&self, index: u64) {
        if let Err(error) = self.raft.trigger().purge_log(index).await {
            tracing::warn!(group = self.id.0, %error, "failed to purge log, Raft has stopped");
        }
    }

    /// Makes openraft write a snapshot in the background. The log is then purged up to the
    /// snapshot, except for its most recent entries.
    pub(crate) async fn trigger_snapshot(&self) {
        if let Err(error) = self.raft.trigger().snapshot().await {
            tracing::warn!(group = self.id.0, %error, "failed to trigger snapshot, Raft has stopped");
        }
    }

    /// Returns `true` while a follower catches up from this replica's snapshot. A new snapshot or a
    /// purge of the log could make that follower start again.
    pub(crate) fn is_log_held(&self) -> bool {
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let index = |log_id: Option<LogId>| log_id.map_or(0, |log_id| log_id.index);
        self.log_holds.check(index(metrics.last_log), |replica| {
            Some(index(*metrics.replication.as_ref()?.get(&replica)?))
        })
    }

    /// Makes the leader reject commands that reference a blob until the returned guard is dropped.
    /// Only one guard may exist at a time.
    pub(crate) fn pause_blobs(self: &Arc<Self>) -> BlobPauseGuard {
        *self.blobs_paused.write() = true;
        BlobPauseGuard(Arc::clone(self))
    }

    /// Returns a permit to propose a command that references a blob. Returns `None` while such
    /// commands are paused for a change of voters.
    pub(crate) fn blob_permit(&self) -> Option<RwLockReadGuard<'_, bool>> {
        Some(self.blobs_paused.read()).filter(|is_paused| !**is_paused)
    }

    /// Records whether the group has no majority without a node that is low on disk space.
    pub(crate) fn set_needs_full_disk(&self, needs_full_disk: bool) {
        self.needs_full_disk.store(needs_full_disk, Ordering::Relaxed);
    }

    /// Returns how many bytes of new data the next entry may carry. Returns 0 unless this node and
    /// a majority of the voters have disk space.
    pub(crate) fn max_new_data_bytes(&self) -> u64 {
        match self.needs_full_disk.load(Ordering::Relaxed) {
            true => 0,
            false => self.state.disk_space().max_entry_bytes(),
        }
    }

    /// Returns `None`, after a delay, if this follower has no disk space for more data.
    async fn check_follower_space(&self, bytes: u64) -> Option<()> {
        // The node needs the metadata to route requests.
        let is_needed = self.id == METADATA_GROUP || self.needs_full_disk.load(Ordering::Relaxed);
        if self.state.disk_space().can_follow(bytes, is_needed) {
            return Some(());
        }
        tokio::time::sleep(NO_SPACE_DELAY).await;
        None
    }

    /// Returns `true` if `stop` has been called.
    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Acquire)
    }

    /// Returns the Raft id of the voter on `node`, according to the latest membership in this
    /// replica's log.
    pub(crate) fn voter_id(&self, node: NodeId) -> Option<u64> {
        self.raft.voter_ids().find(|id| node_of(*id) == node)
    }

    /// Returns `true` if this replica is a voter in the committed membership. Always returns
    /// `false` during joint consensus, because the change of voters is not complete yet.
    pub(crate) fn is_committed_voter(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let committed = metrics.borrow_watched().committed_membership_config.clone();
        let voters = committed.membership().get_joint_config();
        matches!(&voters[..], [voters] if voters.contains(self.raft.node_id()))
    }

    /// Returns `true` if this replica is the leader, or has applied the latest commit index that it
    /// received from the leader.
    pub(crate) fn is_up_to_date(&self) -> bool {
        if self.current_leadership().role == RaftRole::Leader {
            return true;
        }
        let committed = self.raft.data_metrics().borrow_watched().cluster_committed;
        committed.is_some_and(|committed| self.state.applied().index() >= committed.index)
    }

    /// Returns `true` once this replica has applied the entries that it missed while the node was
    /// down. Any later lag is for the leader to judge: see [`Self::lagging_replicas`].
    pub(crate) fn has_applied_backlog(&self) -> bool {
        let index = self.catch_up_index.load(Ordering::Relaxed);
        if index == NO_INDEX && self.leased_term().is_some() {
            self.catch_up_index.store(0, Ordering::Relaxed);
            return true;
        }
        self.state.applied().index() >= index
    }

    /// Records how far the group has committed. Called once per heartbeat interval.
    pub(crate) fn record_commit_point(&self) {
        let (term, index) = (self.current_leadership().term, self.state.applied().index());
        self.commit_history.record(CommitPoint { term, index });
    }

    /// Returns the Raft ids of the voters and learners that have not acknowledged what was
    /// committed a few seconds ago. Returns none unless this replica is the leader.
    pub(crate) fn lagging_replicas(&self) -> BTreeSet<u64> {
        let baseline = self.commit_history.baseline().index;
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let others = metrics.replication.iter().flatten().filter(|it| it.0 != self.raft.node_id());
        let lagging = others.filter(|(_, matched)| matched.is_none_or(|it| it.index < baseline));
        lagging.map(|(id, _)| *id).collect()
    }

    /// Returns the nodes of the voters among [`Self::lagging_replicas`].
    pub(crate) fn lagging_voters(&self) -> BTreeSet<NodeId> {
        let lagging = self.lagging_replicas();
        self.raft.voter_ids().filter(|id| lagging.contains(id)).map(node_of).collect()
    }

    /// Returns `true` if the current term is old enough for every working follower to have
    /// responded to its leader.
    pub(crate) fn has_settled_term(&self) -> bool {
        self.commit_history.baseline().term == self.current_leadership().term
    }

    /// Returns the group's current term and leader, and this replica's role.
    pub(crate) fn current_leadership(&self) -> Leadership {
        *self.leadership.borrow()
    }

    /// Returns `true` if the group has a leader and this replica has applied an entry of the
    /// leader's term. This proves that a majority follows the leader.
    pub(crate) fn has_active_leader(&self) -> bool {
        let leadership = self.current_leadership();
        leadership.leader.is_some() && *self.state.applied_term().borrow() == leadership.term
    }

    /// Returns a receiver that is notified when the group's leadership changes.
    pub(crate) fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    /// Watches Raft's metrics and calls `on_change` for each leadership change, until Raft stops.
    pub(crate) async fn watch_leadership(&self, on_change: impl Fn(&Leadership)) {
        let mut metrics = self.raft.server_metrics();
        let mut applied_term = self.state.applied_term();
        loop {
            let current = self.leadership_from_metrics();
            let is_changed = self
                .leadership
                .send_if_modified(|previous| std::mem::replace(previous, current) != current);
            if is_changed {
                on_change(&current);
            }
            tokio::select! {
                biased; // Poll Raft's metrics first: that channel closes when Raft stops.
                result = metrics.changed() => if result.is_err() { break },
                result = applied_term.changed() => if result.is_err() { break },
            }
        }
        // Raft has stopped, so report this replica as a follower without a leader.
        let term = self.current_leadership().term;
        let stopped = Leadership { term, leader: None, role: RaftRole::Follower };
        self.leadership.send_replace(stopped);
        on_change(&stopped);
    }

    fn leadership_from_metrics(&self) -> Leadership {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let term = metrics.vote.leader_id.term;
        let is_leader = metrics.state.is_leader();
        let role = match is_leader {
            true if *self.state.applied_term().borrow() == term => RaftRole::Leader,
            true => RaftRole::LeaderElect,
            false => RaftRole::Follower,
        };
        Leadership { term, leader: metrics.current_leader.map(node_of), role }
    }

    /// Returns the current term if this replica is the leader and holds a valid lease. Another
    /// leader may exist nevertheless: see [`Self::confirmed_term`].
    pub(crate) fn leased_term(&self) -> Option<u64> {
        let leadership = self.current_leadership();
        let is_transferring = self.transfer_term.load(Ordering::Relaxed) == leadership.term;
        if leadership.role != RaftRole::Leader || is_transferring || self.is_retired() {
            return None;
        }
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let voter_sets = metrics.membership_config.membership().get_joint_config();
        let is_held = self.lease.is_held(*self.raft.node_id(), leadership.term, voter_sets);
        (is_held || heliograph_storage::injected_bug::InjectedBug::NoFence.is_enabled())
            .then_some(leadership.term)
    }

    /// Returns this leader's term once a majority has confirmed the leadership. The replica's state
    /// then contains every write that was accepted before this call.
    pub(crate) fn confirmed_term(self: &Arc<Self>) -> impl Future<Output = Option<u64>> + use<> {
        let round = self.leased_term().map(|term| {
            let group = Arc::clone(self);
            (term, self.read_index.join(move || group.electorate()))
        });
        async move {
            let (term, confirmed) = round?;
            (confirmed.await == Ok(term)).then_some(term)
        }
    }

    fn electorate(&self) -> Option<Electorate> {
        let (term, metrics) = (self.leased_term()?, self.raft.server_metrics());
        let membership = Arc::clone(&metrics.borrow_watched().membership_config);
        Some((term, membership.membership().get_joint_config().clone()))
    }

    /// Returns `true` if this replica has been elected leader and its disk works. The replica may
    /// not hold a lease yet.
    pub(crate) fn is_leader(&self) -> bool {
        self.current_leadership().role != RaftRole::Follower && !self.is_retired()
    }

    /// Returns `true` if this replica needs a distant voter for a majority.
    pub(crate) fn has_distant_quorum(&self) -> bool {
        let distance = |node| match node == self.network.local_id() {
            true => Some(false),
            false => is_distant(&*self.network, node),
        };
        let voters: Vec<_> = self.raft.voter_ids().map(node_of).map(distance).collect();
        let nearby = voters.iter().filter(|is_distant| **is_distant == Some(false)).count();
        nearby <= voters.len() / 2 && voters.contains(&Some(true))
    }

    /// Gives up the leader lease for `term`, because leadership is being transferred.
    pub(crate) fn release_lease(&self, term: u64) {
        self.transfer_term.store(term, Ordering::Relaxed);
    }

    /// Permanently takes the replica out of service after a disk failure, without waiting for Raft
    /// to stop.
    pub(crate) fn retire(&self) {
        self.is_retired.store(true, Ordering::Relaxed);
    }

    fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Relaxed)
            || self.disk_stalled.load(Ordering::SeqCst)
            || !self.log.is_healthy()
    }

    /// Returns `true` if the replica has taken part in Raft since it started, which means that its
    /// term or its last log entry has changed.
    pub(crate) fn has_participated(&self) -> bool {
        (self.log.term(), self.log.state().last) != self.at_start
    }

    /// Returns `true` if this replica has received a commit index from a leader since it started.
    pub(crate) fn has_leader_commit(&self) -> bool {
        self.raft.data_metrics().borrow_watched().cluster_committed.is_some()
    }

    /// Proposes one log entry and returns the result of applying it.
    pub(crate) async fn propose(&self, data: Bytes) -> Result<EntryResponse, ProposeError> {
        self.submit(data).await.await
    }

    /// Passes one log entry to Raft, and returns a future for the result of applying it. Entries
    /// enter the log in the order in which these calls return.
    pub(crate) async fn submit(
        &self,
        data: Bytes,
    ) -> impl Future<Output = Result<EntryResponse, ProposeError>> + use<> {
        let (responder, result) = ProgressResponder::complete_only();
        let is_stalled = self.disk_stalled.load(Ordering::SeqCst);
        if !is_stalled {
            self.state.disk_space().record_entries(data.len() as u64);
            // If Raft has stopped, it drops the responder, and the future reports that.
            let _ = self.raft.client_write_ff(EntryData(data), Some(responder)).await;
        }
        async move {
            if is_stalled {
                return Err(ProposeError::NotLeader);
            }
            match result.await {
                Ok(Ok(response)) => Ok(response.data),
                // Report `NotLeader`, which allows the caller to retry. A retry is safe because
                // openraft returns `ForwardToLeader` only if it has not appended the entry.
                Ok(Err(ClientWriteError::ForwardToLeader(_))) => Err(ProposeError::NotLeader),
                Ok(Err(_)) | Err(_) => Err(ProposeError::Unknown),
            }
        }
    }

    /// Handles a Raft RPC from a peer. Returns `None` to reject the RPC.
    pub(crate) async fn handle_rpc(&self, kind: RpcKind, body: Bytes) -> Option<Bytes> {
        if self.is_retired() {
            return None;
        }
        match kind {
            RpcKind::Append => {
                let request: rpc::AppendRequest = rpc::decode(&body)?;
                // A probe has no commit index, so it says nothing about the backlog.
                let committed = request.leader_commit.map_or(NO_INDEX, |log_id| log_id.index);
                let has_entries = !request.entries.is_empty();
                if has_entries {
                    self.check_follower_space(body.len() as u64).await?;
                    self.state.disk_space().record_entries(body.len() as u64);
                }
                // The first poll must pass the request to Raft, so that pipelined requests keep their
                // order. Without `unconstrained`, a busy task would yield instead.
                let result = unconstrained(self.raft.append_entries(request)).await.ok()?;
                let response = rpc::AppendResponse::from(result);
                if has_entries && matches!(response, rpc::AppendResponse::Success) {
                    // Free the space of a snapshot transfer that an earlier leader abandoned.
                    self.incoming_snapshot.clear();
                }
                if !matches!(response, rpc::AppendResponse::HigherVote(_)) {
                    self.catch_up_index.fetch_min(committed, Ordering::Relaxed);
                }
                Some(rpc::encode(&response))
            }
            RpcKind::Vote => Some(rpc::encode(&self.raft.vote(rpc::decode(&body)?).await.ok()?)),
            RpcKind::PreVote => {
                Some(rpc::encode(&self.raft.pre_vote(rpc::decode(&body)?).await.ok()?))
            }
            RpcKind::TransferLeader => {
                let request = rpc::decode(&body)?;
                let response = self.raft.handle_transfer_leader(request).await.ok()?;
                Some(rpc::encode(&response))
            }
            RpcKind::Term => Some(rpc::encode(&self.log.term())),
            RpcKind::SnapshotBegin => self.on_snapshot_begin(rpc::decode(&body)?).await,
            RpcKind::SnapshotChunk => {
                let written = self.incoming_snapshot.write(rpc::decode(&body)?).await?;
                Some(rpc::encode(&SnapshotOffset(written)))
            }
            RpcKind::SnapshotEnd => self.on_snapshot_end(rpc::decode(&body)?).await,
        }
    }

    /// Starts receiving a snapshot. If the same snapshot is already partly received, the transfer
    /// resumes after its last chunk.
    async fn on_snapshot_begin(&self, begin: SnapshotBegin) -> Option<Bytes> {
        let growth = begin.bytes.saturating_sub(self.state.snapshot_bytes());
        if begin.bytes > self.state.store().row_bytes() {
            self.check_follower_space(growth).await?;
        }
        let offset = self.incoming_snapshot.begin(&begin.applied, || {
            // The file replaces the old snapshot. Its rows are then stored beside the old rows.
            let bytes = begin.bytes.saturating_add(growth);
            let space = self.state.disk_space().reserve(WriteKind::Maintenance, bytes)?;
            let receiver = self.snapshots.receive(self.id, begin.applied.clone(), begin.bytes);
            let receiver = receiver.inspect_err(|error| {
                tracing::error!(group = self.id.0, %error, "failed to start receiving snapshot");
            });
            Some((receiver.ok()?, space))
        })?;
        Some(rpc::encode(&SnapshotOffset(offset)))
    }

    async fn on_snapshot_end(&self, end: SnapshotEnd) -> Option<Bytes> {
        let (receiver, _space) = self.incoming_snapshot.take(&end.applied).await?;
        let guard = self.state.write_lock().await?;
        let info = spawn_blocking(move || receiver.finish()).await.inspect_err(|error| {
            tracing::warn!(group = self.id.0, %error, "failed to verify or store received snapshot");
        });
        let info = info.ok()?;
        drop(guard);
        let meta = super::applied::AppliedState::decode(&info.applied).ok()?.snapshot_meta();
        let snapshot = openraft::Snapshot { meta, snapshot: info };
        let response = self.raft.install_full_snapshot(end.vote, snapshot).await.ok()?;
        Some(rpc::encode(&response))
    }

    /// Expires the current leader's lease on this follower, so that it can grant votes immediately.
    /// openraft rejects vote requests while the lease is valid.
    pub(crate) async fn expire_leader_lease(&self) {
        let vote = self.raft.server_metrics().borrow_watched().vote;
        // To make openraft stop honoring the current leader's lease, send it a request to transfer
        // the leadership to a node that does not exist. The request has no other effect.
        let no_target = u64::MAX;
        let request = TransferLeaderRequest::new(vote, no_target, None);
        if let Err(error) = self.raft.handle_transfer_leader(request).await {
            tracing::warn!(group = self.id.0, %error, "failed to expire leader lease, Raft has stopped");
        }
    }

    /// Starts an election immediately.
    pub(crate) async fn trigger_election(&self) {
        if let Err(error) = self.raft.trigger().elect(true).await {
            tracing::warn!(group = self.id.0, %error, "failed to trigger election, Raft has stopped");
        }
    }
}
