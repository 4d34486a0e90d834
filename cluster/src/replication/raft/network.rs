//! Implements openraft's network traits on top of [`Network`].

use std::{
    future::Future,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{
    Stream,
    future::{BoxFuture, join, join_all},
};
use heliograph_storage::{GroupId, SnapshotInfo, SnapshotStore};
use heliograph_transport::{CallError, Lane, Network, NodeId, RoundTripTime};
use openraft::{
    RaftNetworkFactory, RaftNetworkV2, Snapshot,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::RPCOption,
};
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};
use tokio::{sync::OwnedSemaphorePermit, time::Instant};

use super::{
    append_pipeline::{self, AppendResponses, AppendResult, Follower, RaftAppendResult},
    commit_piggyback::piggyback_commits,
    follower_progress::{FollowerProgress, entry_bytes, landmarks, last_log_id, probe_request},
    leader_lease::LeaderLease,
    log_hold::LogHolds,
    log_reversion::{FollowerAcks, RevertedReplicas},
    log_store::GroupLog,
    rollback_gate::ReplicaGate,
    rpc::{
        self, AppendRequest, AppendResponse, RpcKind, RpcTarget, SnapshotResponse, TransferRequest,
        TransferResponse, VoteRequest, VoteResponse,
    },
    snapshot_sender::{SnapshotSender, SnapshotTransfers},
    spare_follower,
    types::{CommittedLeaderId, LogId, Membership, TypeConfig, Vote, incarnation_of, node_of},
};
use crate::{
    metadata::{group_ids::METADATA_GROUP, topology::Topology},
    runtime::watch,
};

/// The lowest rate at which a follower is assumed to receive one group's entries. The timeout of an
/// append grows with its size at this rate.
///
/// An append that times out is sent again in full. With a fixed timeout, a busy or slow follower
/// would receive large appends twice. For 16 groups, 512 KiB/s each adds up to 8 MiB/s.
const MIN_PEER_BYTES_PER_SECOND: u64 = 512 * 1024;

/// Interval at which a client checks the distance to its peer. The check locks the connection, so it
/// is not done for every request.
const DISTANCE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Creates the Raft RPC clients of one group.
#[derive(Clone)]
pub(crate) struct GroupNetworkFactory {
    pub(crate) network: Arc<dyn Network>,
    pub(crate) group: GroupId,
    pub(crate) topology: watch::Receiver<Option<Arc<Topology>>>,
    pub(crate) log: GroupLog,
    pub(crate) snapshots: Arc<SnapshotStore>,
    /// Limits the number of snapshots that the node sends at a time.
    pub(crate) snapshot_transfers: Arc<SnapshotTransfers>,
    pub(crate) log_holds: Arc<LogHolds>,
    pub(crate) follower_acks: Arc<FollowerAcks>,
    pub(crate) lease: Arc<LeaderLease>,
    pub(crate) reverted: Arc<RevertedReplicas>,
    /// Whether the local disk is stalled. While it is, the group neither sends nor serves RPCs.
    pub(crate) disk_stalled: Arc<AtomicBool>,
    pub(crate) gate: ReplicaGate,
}

impl GroupNetworkFactory {
    /// Sends a request to the replica with this Raft id.
    pub(super) async fn call<A: DeserializeOwned>(
        &self,
        replica: u64,
        lane: Lane,
        kind: RpcKind,
        request: &impl Serialize,
        size_hint: usize,
        deadline: Instant,
    ) -> RpcResult<A> {
        if self.disk_stalled.load(Ordering::SeqCst) {
            return Err(Unreachable::from_string("the local disk is stalled").into());
        }
        if !self.gate.allows(node_of(replica)) {
            let reason = "the peer has not yet checked this node for a disk rollback";
            return Err(Unreachable::from_string(reason).into());
        }
        let target = RpcTarget { group: self.group, incarnation: incarnation_of(replica) };
        let request = rpc::encode_request(kind, target, request, size_hint);
        let response = self.network.call(node_of(replica), lane, request, deadline).await;
        let response = response.map_err(|error| rpc_error(&error))?;
        rpc::decode(&response).ok_or_else(decode_error)
    }
}

impl RaftNetworkFactory<TypeConfig> for GroupNetworkFactory {
    type Network = GroupClient;

    async fn new_client(&mut self, target: u64, _node: &openraft::EmptyNode) -> GroupClient {
        GroupClient::unshared(self, &target)
    }
}

component! {
    /// A client that sends one group's Raft RPCs to one peer.
    pub(crate) struct GroupClient {
        factory: GroupNetworkFactory,
        /// The Raft id of the peer's replica.
        replica: u64,
    } state {
        target: NodeId = node_of(*replica),
        progress: Mutex<FollowerProgress>,
        /// The last of the probed [`landmarks`] that the peer has. Empty until the peer has
        /// responded.
        landmark: OnceLock<Option<LogId>>,
        /// The round-trip time to the peer, and the time at which it was last checked.
        distance: Mutex<Option<(RoundTripTime, Instant)>>,
        /// See [`SnapshotSender::send`].
        snapshot_turn: Option<OwnedSemaphorePermit>,
    }
}

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;
type GroupSnapshot = Snapshot<CommittedLeaderId, Membership, SnapshotInfo>;

fn rpc_error(error: &CallError) -> RPCError<TypeConfig> {
    match error {
        // Report a timeout as a network error, which makes openraft retry at once. The peer may
        // have processed the request, but it ignores duplicates.
        CallError::DeadlineExceeded(_) => NetworkError::new(error).into(),
        // For any error other than a timeout, report the peer as `Unreachable`, so that openraft
        // waits before it retries.
        _ => Unreachable::new(error).into(),
    }
}

/// Returns the extra time that a peer is allowed for receiving `bytes` bytes.
fn transfer_timeout(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64 * 1000 / MIN_PEER_BYTES_PER_SECOND)
}

fn decode_error() -> RPCError<TypeConfig> {
    Unreachable::from_string(
        "cannot decode the peer's response: it may come from an incompatible release",
    )
    .into()
}

impl GroupClient {
    /// Returns the recent round-trip time to the peer, or zero if the peer was not connected.
    fn round_trip(&self) -> RoundTripTime {
        let mut distance = self.distance.lock();
        distance.take_if(|(_, checked_at)| checked_at.elapsed() >= DISTANCE_CHECK_INTERVAL);
        let check = || self.factory.network.round_trip_time(self.target).unwrap_or_default();
        distance.get_or_insert_with(|| (check(), Instant::now())).0
    }

    async fn call<A: DeserializeOwned>(
        &self,
        lane: Lane,
        kind: RpcKind,
        request: &impl Serialize,
        size_hint: usize,
        timeout: Duration,
    ) -> RpcResult<A> {
        // openraft's timeouts are constants. Allow for the distance, and for one lost packet.
        let deadline = Instant::now() + timeout + self.round_trip().smoothed * 2;
        self.factory.call(self.replica, lane, kind, request, size_hint, deadline).await
    }

    /// Sends one request. `bytes_ahead` is the size of the earlier requests that are in flight.
    async fn append(
        &self,
        request: &AppendRequest,
        bytes_ahead: usize,
        timeout: Duration,
    ) -> AppendResult {
        let (bytes, sent_at) = (entry_bytes(request), Instant::now());
        let timeout = timeout + transfer_timeout(bytes_ahead + bytes);
        let response =
            self.call(self.shared_lane(), RpcKind::Append, request, bytes, timeout).await?;
        if !matches!(response, AppendResponse::HigherVote(_)) {
            self.factory.lease.on_response(self.replica, request.vote.leader_id.term, sent_at);
        }
        Ok(response)
    }

    /// Records how much of the peer's log matches, according to its response to `request`.
    fn record_progress(&self, request: &AppendRequest, response: &AppendResponse) {
        self.progress.lock().on_response(last_log_id(request), response);
        self.factory.follower_acks.on_response(self.replica, request, response);
    }

    /// Checks with empty `AppendEntries` requests whether the entries in `request` need to be sent.
    ///
    /// If the peer already has all the entries, or lacks the entry before them, returns the
    /// response that the peer would give to `request`. Returns `None` if the entries must be sent.
    async fn probe(
        &self,
        request: &AppendRequest,
        timeout: Duration,
    ) -> RpcResult<Option<AppendResponse>> {
        if let Some(last) = last_log_id(request) {
            let response = self.append(&probe_request(request, last), 0, timeout).await?;
            if !matches!(response, AppendResponse::Conflict) {
                return Ok(Some(response));
            }
        }
        let Some(previous) = request.prev_log_id else { return Ok(None) };
        let response = self.append(&probe_request(request, previous), 0, timeout).await?;
        Ok((response != AppendResponse::Success).then_some(response))
    }

    /// Probes the peer's log at several positions beyond `request`, and records the best match.
    async fn find_landmark(&self, request: &AppendRequest, timeout: Duration) {
        let after = last_log_id(request).map_or(0, |last| last.index);
        let probes = landmarks(&self.factory.log, after).await.into_iter().map(|id| async move {
            let response = self.append(&probe_request(request, id), 0, timeout).await.ok()?;
            Some(matches!(response, AppendResponse::Success).then_some(id))
        });
        if let Some(matches) = join_all(probes).await.into_iter().collect::<Option<Vec<_>>>() {
            self.landmark.get_or_init(|| matches.into_iter().flatten().max());
        }
    }

    /// Sends `request`, unless a probe shows that the peer cannot use its entries.
    async fn probe_and_append(&self, request: &AppendRequest, timeout: Duration) -> AppendResult {
        let should_probe = self.progress.lock().should_probe(request, entry_bytes(request));
        if should_probe && let Some(response) = self.probe(request, timeout).await? {
            return Ok(response);
        }
        self.append(request, 0, timeout).await
    }

    /// Returns `true` if the peer has lost log entries that it acknowledged earlier.
    ///
    /// Called after the peer responded to `request` with a conflict. That response may be older
    /// than the acknowledgment, so this function checks again with an empty request.
    async fn is_reverted(&self, request: &AppendRequest, timeout: Duration) -> RpcResult<bool> {
        let previous = request
            .prev_log_id
            .filter(|_| self.factory.follower_acks.has_acked(self.replica, request));
        let Some(previous) = previous else { return Ok(false) };
        let response = self.append(&probe_request(request, previous), 0, timeout).await?;
        Ok(matches!(response, AppendResponse::Conflict))
    }

    /// Returns `true` if the peer's next request can wait, because it was not needed for `request`.
    fn is_spare(&self, request: &AppendRequest) -> bool {
        let GroupNetworkFactory { network, group, topology, log, .. } = &self.factory;
        let successor =
            || spare_follower::successor(topology.borrow().as_ref()?, *group, &**network);
        // Followers of the metadata group act on each entry.
        *group != METADATA_GROUP
            && spare_follower::was_unneeded(request, log.last_applied())
            && successor().is_some_and(|successor| successor != self.target)
    }

    fn shared_lane(&self) -> Lane {
        Lane::Shared(self.factory.group.0)
    }
}

/// A client with the timeout of its current replication stream.
#[derive(Clone, Copy)]
struct AppendClient<'a> {
    client: &'a GroupClient,
    timeout: Duration,
}

impl Follower for AppendClient<'_> {
    fn is_distant(self) -> bool {
        self.client.round_trip().minimum >= append_pipeline::DISTANT_ROUND_TRIP
    }

    async fn append_alone(self, request: &AppendRequest) -> AppendResult {
        let Self { client, timeout } = self;
        // A request without entries is a heartbeat or a commit index, and must reach the peer.
        let last_entry = request.entries.last().map(|entry| entry.log_id);
        let response = match (last_entry, client.landmark.get()) {
            (Some(last), Some(Some(landmark))) if last <= *landmark => AppendResponse::Success,
            (Some(_), None) if self.is_distant() => {
                let search = client.find_landmark(request, timeout);
                Box::pin(join(client.probe_and_append(request, timeout), search)).await.0?
            }
            _ => client.probe_and_append(request, timeout).await?,
        };
        client.record_progress(request, &response);
        if matches!(response, AppendResponse::Conflict)
            && client.is_reverted(request, timeout).await?
        {
            client.factory.reverted.insert(client.factory.group, client.replica);
            let reason = "the peer has lost acknowledged entries and will be re-seeded";
            return Err(Unreachable::from_string(reason).into());
        }
        if response == AppendResponse::Success && !self.is_distant() && client.is_spare(request) {
            // openraft builds the next request when it has this response.
            tokio::time::sleep(spare_follower::PAUSE).await;
        }
        Ok(response)
    }

    async fn append_behind(self, request: &AppendRequest, bytes_ahead: usize) -> AppendResult {
        let response = self.client.append(request, bytes_ahead, self.timeout).await?;
        self.client.record_progress(request, &response);
        Ok(response)
    }
}

impl RaftNetworkV2<TypeConfig> for GroupClient {
    type SnapshotData = SnapshotInfo;

    async fn append_entries(&mut self, rpc: AppendRequest, option: RPCOption) -> RaftAppendResult {
        let follower = AppendClient { client: self, timeout: option.hard_ttl() };
        append_pipeline::raft_result(&rpc, follower.append_alone(&rpc).await)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<AppendResponses<'s>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendRequest> + Send + Unpin + 'static,
    {
        let follower = AppendClient { client: self, timeout: option.hard_ttl() };
        let responses = match follower.client.factory.group {
            // Send a new commit index at once to followers of the metadata group, because they act
            // on each committed entry. For a shard, delay the commit index so that it can be sent
            // with the next entries.
            METADATA_GROUP => append_pipeline::stream_append(follower, input),
            _ => append_pipeline::stream_append(follower, piggyback_commits(input)),
        };
        Box::pin(std::future::ready(Ok(responses)))
    }

    async fn vote(&mut self, rpc: VoteRequest, option: RPCOption) -> RpcResult<VoteResponse> {
        self.call(Lane::Urgent, RpcKind::Vote, &rpc, 0, option.hard_ttl()).await
    }

    async fn pre_vote(&mut self, rpc: VoteRequest, option: RPCOption) -> RpcResult<VoteResponse> {
        self.call(Lane::Urgent, RpcKind::PreVote, &rpc, 0, option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: GroupSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse, StreamingError<TypeConfig>> {
        let sender = SnapshotSender {
            network: &*self.factory.network,
            snapshots: &self.factory.snapshots,
            transfers: &self.factory.snapshot_transfers,
            holds: &self.factory.log_holds,
            disk_stalled: &self.factory.disk_stalled,
            gate: &self.factory.gate,
            replica: self.replica,
            info: &snapshot.snapshot,
        };
        tokio::select! {
            biased; // Check for cancellation first, so that no more chunks are sent.
            closed = cancel => Err(closed.into()),
            sent = sender.send(vote, &mut self.snapshot_turn) => Ok(sent?),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferRequest,
        option: RPCOption,
    ) -> RpcResult<TransferResponse> {
        self.call(Lane::Urgent, RpcKind::TransferLeader, &req, 0, option.hard_ttl()).await
    }
}

#[cfg(test)]
mod tests {
    //! Tests of the requests that a leader sends to a follower that is behind.

    use std::sync::Arc;

    use bytes::Bytes;
    use futures_util::FutureExt as _;
    use heliograph_storage::{MemoryLog, MemoryLogDisk, MemorySnapshotDisk, SnapshotStore};
    use heliograph_transport::{Handler, NotifyError, PeerInfo};
    use openraft::{EntryPayload, entry::RaftEntry as _};

    use super::*;
    use crate::replication::{
        catch_up::CatchUpLimiter,
        raft::types::{Entry, EntryData},
    };

    const TARGET: u64 = 2 << 32;
    /// Payload size of each test entry.
    const ENTRY_BYTES: usize = 4096;

    /// A fake follower that tracks its last log index and records the requests it receives.
    #[derive(Default)]
    struct FakeFollower {
        last: Mutex<u64>,
        /// The number of log entries in each `AppendEntries` request that the fake follower has
        /// received.
        sent: Mutex<Vec<usize>>,
        /// The timeout of the last received request.
        last_timeout: Mutex<Duration>,
    }

    impl FakeFollower {
        fn with_last_index(last: u64) -> Arc<Self> {
            Arc::new(Self { last: Mutex::new(last), ..Self::default() })
        }

        fn respond(&self, request: &AppendRequest) -> AppendResponse {
            self.sent.lock().push(request.entries.len());
            let mut last = self.last.lock();
            if request.prev_log_id.is_some_and(|prev| prev.index > *last) {
                return AppendResponse::Conflict;
            }
            *last = request.entries.last().map_or(*last, |entry| last.max(entry.log_id.index));
            AppendResponse::Success
        }
    }

    impl Network for FakeFollower {
        fn local_id(&self) -> NodeId {
            NodeId(1)
        }

        fn serve(&self, _: Arc<dyn Handler>) {}

        fn set_peers(&self, _: Vec<(NodeId, String)>) {}

        fn set_generation(&self, _: u32) {}

        fn is_connected(&self, _: NodeId) -> bool {
            true
        }

        fn peer_info(&self, _: NodeId) -> Option<PeerInfo> {
            None
        }

        fn round_trip_time(&self, _: NodeId) -> Option<RoundTripTime> {
            None
        }

        fn call(
            &self,
            _: NodeId,
            _: Lane,
            request: Bytes,
            deadline: Instant,
        ) -> BoxFuture<'static, Result<Bytes, CallError>> {
            *self.last_timeout.lock() = deadline - Instant::now();
            let (_, _, body) = rpc::decode_header(request.slice(1..)).unwrap();
            let response = self.respond(&rpc::decode(&body).unwrap());
            Box::pin(std::future::ready(Ok(rpc::encode(&response))))
        }

        fn notify(&self, _: NodeId, _: Lane, _: Bytes) -> Result<(), NotifyError> {
            Ok(())
        }

        fn shutdown(&self) -> BoxFuture<'static, ()> {
            Box::pin(std::future::ready(()))
        }
    }

    async fn client(follower: &Arc<FakeFollower>) -> GroupClient {
        let network: Arc<dyn Network> = follower.clone();
        let disk = MemorySnapshotDisk::new();
        let gate = ReplicaGate { gate: Arc::default(), group: GroupId(1), incarnation: 0 };
        gate.gate.checked_by.write().insert(node_of(TARGET));
        let limiter = CatchUpLimiter::new(&network, &watch::Sender::new(None).subscribe());
        let mut factory = GroupNetworkFactory {
            network,
            group: GroupId(1),
            topology: watch::Sender::new(None).subscribe(),
            log: GroupLog::new(
                Arc::new(MemoryLog::new(MemoryLogDisk::new(), Box::new(|| {}))),
                GroupId(1),
                0,
            ),
            snapshots: Arc::new(SnapshotStore::open_memory(&disk).unwrap()),
            snapshot_transfers: SnapshotTransfers::new(&limiter, &1),
            log_holds: Arc::default(),
            follower_acks: Arc::default(),
            lease: Arc::default(),
            reverted: Arc::default(),
            disk_stalled: Arc::default(),
            gate,
        };
        factory.new_client(TARGET, &openraft::EmptyNode {}).await
    }

    #[tokio::test]
    async fn snapshot_waits_only_for_transfers_to_the_same_peer() {
        let transfers = client(&FakeFollower::with_last_index(0)).await.factory.snapshot_transfers;
        let turn = |group, peer| transfers.wait_for_turn(GroupId(group), NodeId(peer));
        let _stuck = turn(1, 2).await;
        assert!(turn(2, 2).now_or_never().is_none());
        assert!(turn(2, 3).now_or_never().is_some());
    }

    fn log_id(index: u64) -> LogId {
        LogId { leader_id: CommittedLeaderId::new(1), index }
    }

    /// Returns a request with `entries` entries that follow the index `prev`.
    fn request(prev: u64, entries: u64) -> AppendRequest {
        let data = EntryData(vec![7; ENTRY_BYTES].into());
        let entry = |index| Entry::new(log_id(index), EntryPayload::Normal(data.clone()));
        AppendRequest {
            vote: Vote::new(1, 1),
            prev_log_id: (prev > 0).then(|| log_id(prev)),
            leader_commit: Some(log_id(prev)),
            entries: (prev + 1..=prev + entries).map(entry).collect(),
        }
    }

    async fn append(client: &mut GroupClient, prev: u64, entries: u64) -> AppendResponse {
        let option = RPCOption::new(Duration::from_secs(1));
        client.append_entries(request(prev, entries), option).await.unwrap().into()
    }

    #[tokio::test]
    async fn empty_follower_receives_each_entry_once() {
        let follower = FakeFollower::with_last_index(0);
        let mut client = client(&follower).await;
        for middle in [512, 256, 128] {
            assert_eq!(append(&mut client, middle, 64).await, AppendResponse::Conflict);
        }
        for prev in [0, 64, 128] {
            assert_eq!(append(&mut client, prev, 64).await, AppendResponse::Success);
        }
        let sent = follower.sent.lock();
        assert_eq!((sent.iter().sum::<usize>(), *follower.last.lock()), (192, 192));
        // The last two requests both carry 64 entries. Once the leader knows where the follower's
        // log ends, it sends no more empty requests to check.
        assert_eq!(sent[sent.len() - 2..], [64, 64]);
    }

    #[tokio::test]
    async fn up_to_date_follower_receives_no_duplicate_entries() {
        let follower = FakeFollower::with_last_index(1024);
        let mut client = client(&follower).await;
        for middle in [512, 768, 960] {
            assert_eq!(append(&mut client, middle, 64).await, AppendResponse::Success);
        }
        assert_eq!(*follower.sent.lock(), [0, 0, 0]);
        assert_eq!(append(&mut client, 1024, 64).await, AppendResponse::Success);
        assert_eq!(follower.sent.lock().last(), Some(&64));
    }

    #[tokio::test]
    async fn follower_that_lost_acknowledged_entries_is_detected() {
        let follower = FakeFollower::with_last_index(0);
        let mut client = client(&follower).await;
        assert_eq!(append(&mut client, 0, 8).await, AppendResponse::Success);
        assert_eq!(
            append(&mut client, 9, 1).await,
            AppendResponse::Conflict,
            "the follower never had entry 9"
        );
        assert!(client.factory.reverted.take().is_empty());
        *follower.last.lock() = 5;
        let option = RPCOption::new(Duration::from_secs(1));
        client.append_entries(request(8, 1), option.clone()).await.unwrap_err();
        assert!(client.factory.reverted.take().contains(&(GroupId(1), TARGET)));
        // Send the same request as a leader of a new term. The follower has not acknowledged any
        // entries to this leader, so its conflict response must not be reported as a loss of
        // entries.
        let from_new_leader = AppendRequest { vote: Vote::new(2, 1), ..request(8, 1) };
        assert_eq!(
            AppendResponse::from(client.append_entries(from_new_leader, option).await.unwrap()),
            AppendResponse::Conflict
        );
    }

    #[tokio::test]
    async fn small_append_is_sent_without_probe() {
        let follower = FakeFollower::with_last_index(8);
        let mut client = client(&follower).await;
        assert_eq!(append(&mut client, 8, 1).await, AppendResponse::Success);
        assert_eq!(*follower.sent.lock(), [1]);
    }

    #[tokio::test(start_paused = true)]
    async fn large_append_gets_longer_timeout_than_heartbeat() {
        let follower = FakeFollower::with_last_index(0);
        let mut client = client(&follower).await;
        append(&mut client, 0, 0).await;
        assert_eq!(*follower.last_timeout.lock(), Duration::from_secs(1));
        append(&mut client, 0, 256).await;
        assert!(*follower.last_timeout.lock() > Duration::from_secs(3));
    }
}
