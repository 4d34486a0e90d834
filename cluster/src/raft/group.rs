//! One Raft group on this node: openraft, its log, its state.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use heliograph_storage::{GroupId, LogPosition, SnapshotReceiver, SnapshotStore};
use heliograph_transport::NodeId;
use openraft::{Instant, Raft, async_runtime::WatchReceiver, raft::TransferLeaderRequest};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use super::{
    blocking::spawn_blocking,
    log_store::GroupLog,
    network::GroupNetworkFactory,
    replica_state::ReplicaState,
    rollback_gate::ReplicaGate,
    rpc::{self, RpcKind, SnapshotBegin, SnapshotChunk, SnapshotEnd, SnapshotOffset},
    state_machine::GroupStateMachine,
    types::{EntryData, EntryResponse, TypeConfig, incarnation_of, node_of},
};
use crate::{
    shard::handle::{Leadership, ProposeError, Role},
    watch,
};

/// How long a leader's licence lasts after a quorum last answered it (design decision 4).
const LEADER_LEASE_TTL: Duration = Duration::from_secs(1);

/// The catch-up index of a replica that has not received a commit index yet.
const NO_INDEX: u64 = u64::MAX;

pub(crate) type GroupRaft = Raft<TypeConfig, GroupStateMachine>;

/// The snapshot a peer is sending.
struct IncomingSnapshot {
    applied: Bytes,
    receiver: Box<dyn SnapshotReceiver>,
}

/// One Raft group on this node. Cloning is by `Arc`.
pub(crate) struct RaftGroup {
    pub(crate) id: GroupId,
    pub(crate) raft: GroupRaft,
    pub(crate) state: Arc<ReplicaState>,
    pub(crate) log: GroupLog,
    pub(crate) gate: ReplicaGate,
    /// The leader and term whose log is known to contain this replica's history.
    pub(crate) checked_leader: Mutex<Option<(NodeId, u64)>>,
    /// The term and the end of the log when the replica started.
    at_start: (u64, Option<LogPosition>),
    snapshots: Arc<dyn SnapshotStore>,
    incoming_snapshot: Mutex<Option<IncomingSnapshot>>,
    leadership: watch::Sender<Leadership>,
    /// The term in which this node began to hand its leadership over; 0 for none.
    transfer_term: AtomicU64,
    /// This node's disk failed: the replica is of no more use.
    is_retired: AtomicBool,
    /// While this is set, the replica behaves as if it were retired.
    disk_stalled: Arc<AtomicBool>,
    /// The first commit index received from a leader since the start or the last disk stall.
    catch_up_index: AtomicU64,
    is_stopped: AtomicBool,
    /// As the leader: whether blobs have to wait, since the voters are about to change.
    blobs_paused: RwLock<bool>,
}

/// No blobs are taken by this leader until it is dropped.
pub(crate) struct BlobPauseGuard(Arc<RaftGroup>);

impl Drop for BlobPauseGuard {
    fn drop(&mut self) {
        *self.0.blobs_paused.write() = false;
    }
}

impl RaftGroup {
    /// Starts the group.
    pub(crate) async fn start(
        id: GroupId,
        raft_id: u64,
        config: Arc<openraft::Config>,
        network: GroupNetworkFactory,
        log: GroupLog,
        state: Arc<ReplicaState>,
    ) -> Result<Arc<Self>, io::Error> {
        let snapshots = Arc::clone(&network.snapshots);
        let disk_stalled = Arc::clone(&network.disk_stalled);
        let (gate, at_start) = (network.gate.clone(), (log.term(), log.state().last));
        let machine = GroupStateMachine(Arc::clone(&state));
        let raft = Raft::new(raft_id, config, network, log.clone(), machine).await;
        let raft = raft.map_err(io::Error::other)?;
        Ok(Arc::new(Self {
            id,
            raft,
            state,
            log,
            gate,
            checked_leader: Mutex::default(),
            at_start,
            snapshots,
            incoming_snapshot: Mutex::default(),
            leadership: watch::Sender::new(Leadership::default()),
            transfer_term: AtomicU64::new(0),
            is_retired: AtomicBool::new(false),
            disk_stalled,
            catch_up_index: AtomicU64::new(NO_INDEX),
            is_stopped: AtomicBool::new(false),
            blobs_paused: RwLock::new(false),
        }))
    }

    /// Which of the node's replicas of this group it is.
    pub(crate) fn incarnation(&self) -> u32 {
        incarnation_of(*self.raft.node_id())
    }

    /// Stops Raft and everything that writes for this replica, for good.
    pub(crate) async fn stop(&self) {
        self.is_stopped.store(true, Ordering::Release);
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(group = self.id.0, %error, "raft did not stop cleanly");
        }
        self.log.close_history();
        *self.incoming_snapshot.lock() = None;
        self.state.retire().await;
    }

    /// Has the log purged up to `index`, as far as the snapshot file goes.
    pub(crate) async fn purge_log(&self, index: u64) {
        if let Err(error) = self.raft.trigger().purge_log(index).await {
            tracing::warn!(group = self.id.0, %error, "raft is gone");
        }
    }

    /// Has a snapshot written, by openraft in a task of its own; the log is purged up to it, except for
    /// its last entries.
    pub(crate) async fn trigger_snapshot(&self) {
        if let Err(error) = self.raft.trigger().snapshot().await {
            tracing::warn!(group = self.id.0, %error, "raft is gone");
        }
    }

    /// Lets blobs wait: what is proposed from here on holds none. One at a time.
    pub(crate) fn pause_blobs(self: &Arc<Self>) -> BlobPauseGuard {
        *self.blobs_paused.write() = true;
        BlobPauseGuard(Arc::clone(self))
    }

    /// The right to propose something that holds a blob; `None` where that has to wait.
    pub(crate) fn blob_permit(&self) -> Option<RwLockReadGuard<'_, bool>> {
        Some(self.blobs_paused.read()).filter(|is_paused| !**is_paused)
    }

    /// Whether it was told to stop.
    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Acquire)
    }

    /// The Raft id under which `node` votes in the membership in force.
    pub(crate) fn voter_id(&self, node: NodeId) -> Option<u64> {
        self.raft.voter_ids().find(|id| node_of(*id) == node)
    }

    /// Whether this replica votes by a membership that is committed, and no change of voters is on its
    /// way: while one is, the old voters decide as well.
    pub(crate) fn is_committed_voter(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let committed = metrics.borrow_watched().committed_membership_config.clone();
        let voters = committed.membership().get_joint_config();
        matches!(&voters[..], [voters] if voters.contains(self.raft.node_id()))
    }

    /// Whether what is applied here is all that was committed when the leader last spoke: older
    /// states of the group's past are over.
    pub(crate) fn is_up_to_date(&self) -> bool {
        if self.current_leadership().role == Role::Leader {
            return true;
        }
        let committed = self.raft.data_metrics().borrow_watched().cluster_committed;
        committed.is_some_and(|committed| self.state.applied().index() >= committed.index)
    }

    /// Returns whether this replica has applied the entries that it missed while the node was down
    /// or its disk was stalled. Unlike [`Self::is_up_to_date`], the result is stable under load.
    pub(crate) fn has_caught_up(&self) -> bool {
        let index = self.catch_up_index.load(Ordering::Relaxed);
        if index == NO_INDEX && self.leased_term().is_some() {
            self.catch_up_index.store(0, Ordering::Relaxed);
            return true;
        }
        self.state.applied().index() >= index
    }

    /// Marks this replica as lagging until it has applied the next commit index that it receives.
    pub(crate) fn restart_catch_up(&self) {
        self.catch_up_index.store(NO_INDEX, Ordering::Relaxed);
    }

    /// Who leads now.
    pub(crate) fn current_leadership(&self) -> Leadership {
        *self.leadership.borrow()
    }

    /// Whether somebody leads whose first entry is applied here: a majority has it.
    pub(crate) fn has_active_leader(&self) -> bool {
        let leadership = self.current_leadership();
        leadership.leader.is_some() && *self.state.applied_term().borrow() == leadership.term
    }

    /// Who leads; wakes on changes.
    pub(crate) fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    /// Follows Raft's metrics and says each change of leadership to `changed`, until Raft stops.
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
                biased; // an ended Raft ends the watch
                result = metrics.changed() => if result.is_err() { break },
                result = applied_term.changed() => if result.is_err() { break },
            }
        }
        // A stopped Raft leads nothing.
        let term = self.current_leadership().term;
        let stopped = Leadership { term, leader: None, role: Role::Follower };
        self.leadership.send_replace(stopped);
        on_change(&stopped);
    }

    fn leadership_from_metrics(&self) -> Leadership {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let term = metrics.vote.leader_id.term;
        let is_leader = metrics.state.is_leader();
        let role = match is_leader {
            true if *self.state.applied_term().borrow() == term => Role::Leader,
            true => Role::LeaderElect,
            false => Role::Follower,
        };
        Leadership { term, leader: metrics.current_leader.map(node_of), role }
    }

    /// Whether this replica may act as leader now, and in which term.
    pub(crate) fn leased_term(&self) -> Option<u64> {
        let leadership = self.current_leadership();
        let is_transferring = self.transfer_term.load(Ordering::Relaxed) == leadership.term;
        if leadership.role != Role::Leader || is_transferring || self.is_retired() {
            return None;
        }
        let metrics = self.raft.data_metrics();
        let acked = metrics.borrow_watched().last_quorum_acked;
        let is_lease_valid = acked.is_some_and(|acked| acked.elapsed() < LEADER_LEASE_TTL);
        let is_lease_valid =
            is_lease_valid || heliograph_storage::injected_bug::InjectedBug::NoFence.is_enabled();
        (is_lease_valid || self.is_sole_voter()).then_some(leadership.term)
    }

    /// Whether this replica acts, or will act, as leader.
    pub(crate) fn is_leader(&self) -> bool {
        self.current_leadership().role != Role::Follower && !self.is_retired()
    }

    /// Whether this replica is a quorum by itself: nobody else can lead, and there are no answers
    /// of peers by which openraft would note that a quorum stands.
    fn is_sole_voter(&self) -> bool {
        self.raft.voter_ids().eq([*self.raft.node_id()])
    }

    /// Ends the licence to act in `term`: leadership is being handed over, and the lease that backs
    /// the licence with it.
    pub(crate) fn release_lease(&self, term: u64) {
        self.transfer_term.store(term, Ordering::Relaxed);
    }

    /// Ends this replica's part in its group for good, ahead of its Raft: the disk failed.
    pub(crate) fn retire(&self) {
        self.is_retired.store(true, Ordering::Relaxed);
    }

    fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Relaxed)
            || self.disk_stalled.load(Ordering::SeqCst)
            || !self.log.is_healthy()
    }

    /// Returns whether the replica has entered a new term or changed its log since it started.
    pub(crate) fn has_participated(&self) -> bool {
        (self.log.term(), self.log.state().last) != self.at_start
    }

    /// Whether a leader has told this replica what is committed since it started.
    pub(crate) fn has_leader_commit(&self) -> bool {
        self.raft.data_metrics().borrow_watched().cluster_committed.is_some()
    }

    /// Puts one entry into the log and answers what applying it gave.
    pub(crate) async fn propose(&self, data: Bytes) -> Result<EntryResponse, ProposeError> {
        use openraft::errors::{ClientWriteError, RaftError};
        if self.disk_stalled.load(Ordering::SeqCst) {
            return Err(ProposeError::NotLeader { leader: None });
        }
        match self.raft.client_write(EntryData(data)).await {
            Ok(response) => Ok(response.data),
            // openraft answers this one only before the entry is appended.
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                Err(ProposeError::NotLeader { leader: forward.leader_id.map(node_of) })
            }
            Err(_) => Err(ProposeError::Unknown),
        }
    }

    /// Answers a peer's call; `None` refuses it.
    pub(crate) async fn handle_rpc(&self, kind: RpcKind, body: Bytes) -> Option<Bytes> {
        if self.is_retired() {
            return None;
        }
        match kind {
            RpcKind::Append => {
                let request: rpc::AppendRequest = rpc::decode(&body)?;
                let committed = request.leader_commit.map_or(0, |log_id| log_id.index);
                let response = self.raft.append_entries(request).await.ok()?;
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
            RpcKind::SnapshotBegin => self.on_snapshot_begin(rpc::decode(&body)?),
            RpcKind::SnapshotChunk => self.on_snapshot_chunk(rpc::decode(&body)?).await,
            RpcKind::SnapshotEnd => self.on_snapshot_end(rpc::decode(&body)?).await,
        }
    }

    /// A repeated announcement of the same snapshot resumes where its pieces ended.
    fn on_snapshot_begin(&self, begin: SnapshotBegin) -> Option<Bytes> {
        let mut incoming = self.incoming_snapshot.lock();
        if incoming.as_ref().is_none_or(|current| current.applied != begin.applied) {
            *incoming = None;
            let receiver = self.snapshots.receive(self.id, begin.applied.clone(), begin.bytes);
            let receiver = receiver.inspect_err(|error| {
                tracing::error!(group = self.id.0, %error, "cannot receive a snapshot");
            });
            *incoming = Some(IncomingSnapshot { applied: begin.applied, receiver: receiver.ok()? });
        }
        let offset = incoming.as_ref()?.receiver.offset();
        Some(rpc::encode(&SnapshotOffset(offset)))
    }

    async fn on_snapshot_chunk(&self, request: SnapshotChunk) -> Option<Bytes> {
        let mut incoming = self.incoming_snapshot.lock().take()?;
        if incoming.applied != request.applied {
            *self.incoming_snapshot.lock() = Some(incoming);
            return None;
        }
        let (incoming, appended) = spawn_blocking(move || {
            let appended = match incoming.receiver.offset() {
                offset if offset == request.offset => {
                    incoming.receiver.append(request.offset, request.chunk)
                }
                _ => Ok(()), // a repeated piece: the answer says from where to go on
            };
            (incoming, appended)
        })
        .await;
        appended.ok()?;
        let offset = incoming.receiver.offset();
        *self.incoming_snapshot.lock() = Some(incoming);
        Some(rpc::encode(&SnapshotOffset(offset)))
    }

    async fn on_snapshot_end(&self, end: SnapshotEnd) -> Option<Bytes> {
        let incoming = self.incoming_snapshot.lock().take()?;
        if incoming.applied != end.applied {
            return None;
        }
        let guard = self.state.write_lock().await?;
        let info = spawn_blocking(move || incoming.receiver.finish()).await.inspect_err(|error| {
            tracing::warn!(group = self.id.0, %error, "a received snapshot is unusable");
        });
        let info = info.ok()?;
        drop(guard);
        let meta = super::applied::AppliedState::decode(&info.applied).ok()?.snapshot_meta();
        let snapshot = openraft::Snapshot { meta, snapshot: info };
        let response = self.raft.install_full_snapshot(end.vote, snapshot).await.ok()?;
        Some(rpc::encode(&response))
    }

    /// Ends the current leader's lease on this follower, so that it grants votes at once (design
    /// decision 3: openraft refuses votes while the lease runs).
    pub(crate) async fn expire_leader_lease(&self) {
        let vote = self.raft.server_metrics().borrow_watched().vote;
        // A target that is no node: openraft then only disables the lease.
        let no_target = u64::MAX;
        let request = TransferLeaderRequest::new(vote, no_target, None);
        if let Err(error) = self.raft.handle_transfer_leader(request).await {
            tracing::warn!(group = self.id.0, %error, "raft is gone");
        }
    }

    /// Runs for leader now.
    pub(crate) async fn trigger_election(&self) {
        if let Err(error) = self.raft.trigger().elect(true).await {
            tracing::warn!(group = self.id.0, %error, "raft is gone");
        }
    }
}
