//! Routes requests to shard leaders, by a local call or over the network.
//!
//! All requests are idempotent (see [`super::wire`]), so the router retries until the caller's
//! deadline. It follows leader hints and tries each replica if the leader is unknown. It abandons a
//! pending attempt as soon as another node is known to be the leader.

mod retry_order;

use std::sync::Arc;

use bytes::Bytes;
use heliograph_cluster_api::{Env, RelayError};
use heliograph_transport::{CallError, NodeId, quic::MAX_CALLS_PER_PEER};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::Instant,
};

use self::retry_order::{RouteFailure, RoutePlan, RouteStep};
use super::{
    leader::request_dispatch::ShardService,
    wire::{self, LeaderError, RelayNotice, RelayRequest, RelayResponse, Route},
};
use crate::{
    LeaderTable, Topology,
    membership::Membership,
    metrics,
    model::{MailboxKey, ShardId, Slot},
    rpc::peer_client::PeerClient,
    watch,
};

/// Maximum number of in-flight requests per node. Further requests are rejected. At 1 KiB and 10 ms
/// per request, this allows 800,000 requests per second and takes 8 MiB.
const MAX_IN_FLIGHT_REQUESTS: usize = 8192;
/// Maximum number of concurrent long polls per node. Long polls are cheap, so the limit is higher
/// than for other requests.
const MAX_LONG_POLLS: usize = 16_384;
// Check that this node's own request limits add up to at most 75% of the transport's limit on
// concurrent calls per peer. That matters because all requests may go to the same peer.
const _: () = assert!(MAX_IN_FLIGHT_REQUESTS + MAX_LONG_POLLS <= MAX_CALLS_PER_PEER / 4 * 3);

/// Selects the concurrency limit that applies to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestClass {
    /// An ordinary client request, which does not wait for new messages.
    Normal,
    /// A client request that may wait until messages arrive (a long poll).
    LongPoll,
    /// A request that the node makes on its own behalf, such as a mailbox subscription. The router
    /// does not limit how many of these run concurrently, because their callers already do.
    Internal,
}

/// A response from a shard's leader, with the responding node and the time at which the request was
/// sent. If the response grants a lease, its expiry is computed from that time.
#[derive(Debug)]
pub(crate) struct RoutedResponse {
    pub(crate) response: RelayResponse,
    /// The shard that responded.
    pub(crate) shard: ShardId,
    /// The node that responded.
    pub(crate) node: NodeId,
    /// The time at which the request was sent. If the request was retried, this is the time of the
    /// attempt that succeeded.
    pub(crate) sent_at: Instant,
    /// Whether an earlier attempt had an unknown outcome, so that it may also take effect.
    pub(crate) maybe_applied: bool,
}

/// The destination of a request.
#[derive(Clone, Copy)]
enum Target {
    /// The shard that owns the slot at the time of each attempt.
    Slot(Slot),
    /// One shard, unless it has been split since the cluster had this number of shards.
    Shard(ShardId, u16),
}

/// Sends relay requests to shard leaders, with retries and concurrency limits.
pub(crate) struct ShardRouter {
    local: NodeId,
    service: Arc<ShardService>,
    peers: PeerClient,
    membership: Arc<Membership>,
    leaders: Arc<LeaderTable>,
    topology: watch::Receiver<Option<Arc<Topology>>>,
    env: Env,
    request_permits: Semaphore,
    long_poll_permits: Semaphore,
}

impl ShardRouter {
    pub(crate) fn new(service: &Arc<ShardService>, membership: &Arc<Membership>, env: Env) -> Self {
        Self {
            local: membership.local_id(),
            service: Arc::clone(service),
            peers: PeerClient::new(Arc::clone(&membership.network)),
            membership: Arc::clone(membership),
            leaders: Arc::clone(&membership.leaders),
            topology: membership.topology.subscribe(),
            env,
            request_permits: Semaphore::new(MAX_IN_FLIGHT_REQUESTS),
            long_poll_permits: Semaphore::new(MAX_LONG_POLLS),
        }
    }

    /// Returns the cluster's topology (its nodes, shards and settings). Fails with `Unavailable` if
    /// this node is not part of a cluster yet.
    pub(crate) fn topology(&self) -> Result<Arc<Topology>, RelayError> {
        self.topology.borrow().clone().ok_or(RelayError::Unavailable)
    }

    /// Sends a request to the leader of the mailbox's shard, retrying until the deadline.
    pub(crate) async fn call(
        &self,
        mailbox: &MailboxKey,
        class: RequestClass,
        request: &RelayRequest,
        deadline: Instant,
    ) -> Result<RoutedResponse, RelayError> {
        self.call_target(Target::Slot(mailbox.slot()), class, request, deadline).await
    }

    /// Sends a request to the leader of the shard that owns `slot`, retrying until the deadline.
    /// The request follows the slot if a split moves it.
    pub(crate) async fn call_slot(
        &self,
        slot: Slot,
        class: RequestClass,
        request: &RelayRequest,
        deadline: Instant,
    ) -> Result<RoutedResponse, RelayError> {
        self.call_target(Target::Slot(slot), class, request, deadline).await
    }

    /// Sends a request to a shard's leader, retrying until the deadline. Fails with `Unavailable`
    /// if the shard is split meanwhile, so that the caller can choose the shard again.
    pub(crate) async fn call_shard(
        &self,
        shard: ShardId,
        class: RequestClass,
        request: &RelayRequest,
        deadline: Instant,
    ) -> Result<RoutedResponse, RelayError> {
        self.call_shard_in(&*self.topology()?, shard, class, request, deadline).await
    }

    /// Like [`Self::call_shard`], for a request that depends on the shard's slots in `topology`.
    /// Also fails if the shard has been split between that topology and this call.
    pub(crate) async fn call_shard_in(
        &self,
        topology: &Topology,
        shard: ShardId,
        class: RequestClass,
        request: &RelayRequest,
        deadline: Instant,
    ) -> Result<RoutedResponse, RelayError> {
        let target = Target::Shard(shard, topology.shard_count());
        self.call_target(target, class, request, deadline).await
    }

    async fn call_target(
        &self,
        target: Target,
        class: RequestClass,
        request: &RelayRequest,
        deadline: Instant,
    ) -> Result<RoutedResponse, RelayError> {
        let _permit = self.acquire_permit(class)?;
        let call = async {
            // Set once an attempt has an unknown outcome, because the request may then have been
            // applied.
            let mut maybe_applied = false;
            loop {
                let topology = self.topology()?;
                let shard = match target {
                    Target::Slot(slot) => topology.shard_of(slot),
                    Target::Shard(shard, count) if !topology.has_split_since(shard, count) => shard,
                    Target::Shard(..) => return Err(RelayError::Unavailable),
                };
                let call =
                    self.call_with_retries(&topology, shard, request, &mut maybe_applied, deadline);
                match (call.await?, target) {
                    (Some(response), _) => return Ok(response),
                    (None, Target::Slot(_)) => {}
                    (None, Target::Shard(..)) => return Err(RelayError::Unavailable),
                }
            }
        };
        tokio::time::timeout_at(deadline, call).await.unwrap_or(Err(RelayError::Unavailable))
    }

    /// Sends a request to the given node. Does not retry, and does not follow a redirect to another
    /// leader.
    pub(crate) async fn call_node(
        &self,
        node: NodeId,
        shard: ShardId,
        request: RelayRequest,
        deadline: Instant,
    ) -> Result<RelayResponse, CallError> {
        let route = self.topology().ok().map(|topology| route(&topology, shard));
        if node == self.local {
            return Ok(self.service.handle_routed(node, route, request, deadline).await);
        }
        let payload = wire::encode_request(route, &request);
        let response = self.peers.call(node, shard, payload, deadline).await?;
        wire::decode(&response).ok_or(CallError::Rejected(node))
    }

    /// Notifies a shard's leader that a client connection has closed on this node, so that the
    /// leader removes the connection's mailbox subscription.
    pub(crate) fn report_orphaned(&self, leader: NodeId, shard: ShardId, session_id: u64) {
        if leader == self.local {
            self.service.on_orphaned(leader, session_id);
        } else {
            self.notify(leader, shard, &RelayNotice::Orphaned { session_id });
        }
    }

    /// Sends a best-effort notice. Returns `true` if the transport accepted it, which does not
    /// guarantee delivery.
    pub(crate) fn notify(&self, to: NodeId, shard: ShardId, notice: &RelayNotice) -> bool {
        let content_bytes = match notice {
            RelayNotice::Ephemeral { payload, .. } => payload.len(),
            _ => 0,
        };
        let payload = wire::encode_outgoing(notice, content_bytes);
        self.peers.notify(to, shard, payload).is_ok()
    }

    /// Returns a random number.
    pub(crate) fn random(&self) -> u64 {
        self.env.random_u64()
    }

    /// Returns this node's id.
    pub(crate) fn local(&self) -> NodeId {
        self.local
    }

    fn acquire_permit(&self, class: RequestClass) -> Result<Option<Permit<'_>>, RelayError> {
        let semaphore = match class {
            RequestClass::Normal => &self.request_permits,
            RequestClass::LongPoll => &self.long_poll_permits,
            RequestClass::Internal => return Ok(None),
        };
        let Ok(permit) = semaphore.try_acquire() else {
            ::metrics::counter!(metrics::REQUESTS_SHED_TOTAL).increment(1);
            return Err(RelayError::Overloaded);
        };
        metrics::IN_FLIGHT_GAUGE.increment(1.0);
        Ok(Some(Permit { _permit: permit }))
    }

    /// Sends a request to the leader of `shard` until a leader responds. Returns `None` if the shard
    /// has been split since `topology`.
    async fn call_with_retries(
        &self,
        topology: &Topology,
        shard: ShardId,
        request: &RelayRequest,
        maybe_applied: &mut bool,
        deadline: Instant,
    ) -> Result<Option<RoutedResponse>, RelayError> {
        let mut plan = RoutePlan::new(topology.replicas(shard), self.leader(shard));
        let (route, mut payload) = (Some(route(topology, shard)), None);
        loop {
            let node = match plan.next_step(self.leader(shard)) {
                RouteStep::Try(node) => node,
                // A removed node has no peers. Fail at once, so that the client tries another node.
                RouteStep::Backoff(_) if self.membership.is_refused() => {
                    return Err(RelayError::Unavailable);
                }
                RouteStep::Backoff(round) => {
                    let leader = self.leader(shard);
                    tokio::select! {
                        biased; // Stop at once if the shard has been split.
                        () = self.wait_for_split(shard, topology.shard_count()) => return Ok(None),
                        () = self.backoff(shard, leader, round) => {}
                    }
                    plan.on_leader_hint(self.leader(shard));
                    continue;
                }
            };
            let sent_at = Instant::now();
            let attempt = self.attempt(node, (shard, route), request, &mut payload, deadline).await;
            let route_failure = match attempt {
                AttemptResult::Response(RelayResponse::Failed(LeaderError::Overloaded))
                | AttemptResult::Overloaded => {
                    let overloaded = RelayError::Overloaded;
                    return Err(if *maybe_applied { RelayError::Unavailable } else { overloaded });
                }
                AttemptResult::Response(RelayResponse::Failed(error)) => {
                    *maybe_applied |= error == LeaderError::Unknown;
                    self.classify_error(shard, node, error)
                }
                AttemptResult::Response(response) => {
                    let maybe_applied = *maybe_applied;
                    return Ok(Some(RoutedResponse {
                        response,
                        shard,
                        node,
                        sent_at,
                        maybe_applied,
                    }));
                }
                AttemptResult::NoResponse => {
                    *maybe_applied = true;
                    RouteFailure::Unreachable
                }
            };
            ::metrics::counter!(metrics::REQUESTS_REROUTED_TOTAL).increment(1);
            plan.on_failure(node, route_failure, self.leader(shard));
        }
    }

    /// Converts the error that a node returned to the kind of failure that decides where to retry.
    /// If the error names another leader, records that node as the shard's leader.
    fn classify_error(&self, shard: ShardId, node: NodeId, error: LeaderError) -> RouteFailure {
        match error {
            LeaderError::NotLeader { leader: Some((leader, term)) } if leader != node => {
                self.leaders.update(shard, term, leader);
                RouteFailure::NotLeader(Some(leader))
            }
            LeaderError::NotLeader { .. } => {
                self.leaders.invalidate(shard, node);
                RouteFailure::NotLeader(None)
            }
            LeaderError::WrongShard
            | LeaderError::NotReady
            | LeaderError::Unknown
            | LeaderError::Overloaded => RouteFailure::NotReady,
            // Treat a storage failure like an unreachable node, because that leader steps down and
            // the other replicas elect a new leader.
            LeaderError::Storage => RouteFailure::Unreachable,
        }
    }

    async fn attempt(
        &self,
        node: NodeId,
        (shard, route): (ShardId, Option<Route>),
        request: &RelayRequest,
        payload: &mut Option<Bytes>,
        deadline: Instant,
    ) -> AttemptResult {
        if node == self.local {
            return tokio::select! {
                biased; // Use a response that has arrived, even if the leader has since changed.
                // Box the local handler's future. It is large, and would otherwise also enlarge the
                // requests that go to other nodes, which are the majority.
                response = Box::pin(self.service.handle_routed(node, route, request.clone(), deadline)) => {
                    AttemptResult::Response(response)
                }
                () = self.wait_for_new_leader(shard, node) => AttemptResult::NoResponse,
            };
        }
        let payload = payload.get_or_insert_with(|| wire::encode_request(route, request));
        let result = tokio::select! {
            biased; // Use a response that has arrived, even if the leader has since changed.
            result = self.peers.call(node, shard, payload.clone(), deadline) => result,
            () = self.wait_for_new_leader(shard, node) => return AttemptResult::NoResponse,
        };
        match result {
            Ok(response) => {
                wire::decode(&response).map_or(AttemptResult::NoResponse, AttemptResult::Response)
            }
            Err(CallError::Overloaded(_)) => AttemptResult::Overloaded,
            Err(_) => AttemptResult::NoResponse,
        }
    }

    /// Waits until a node other than `current` is known to lead the shard.
    async fn wait_for_new_leader(&self, shard: ShardId, current: NodeId) {
        let mut changes = self.leaders.changes();
        let before = self.leaders.leader(shard);
        loop {
            if changes.changed().await.is_err() {
                return std::future::pending().await;
            }
            let leader = self.leaders.leader(shard);
            if leader != before && leader.is_some_and(|(node, _)| node != current) {
                return;
            }
        }
    }

    /// Waits until `shard` has been split since the cluster had `shard_count` shards.
    async fn wait_for_split(&self, shard: ShardId, shard_count: u16) {
        let mut changes = self.topology.clone();
        let is_split = |topology: &Option<Arc<Topology>>| {
            topology.as_ref().is_some_and(|topology| topology.has_split_since(shard, shard_count))
        };
        if changes.wait_for(is_split).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Sleeps for the backoff delay of `round`. Returns early if this node learns that a
    /// node other than `current` leads the shard.
    async fn backoff(&self, shard: ShardId, current: Option<NodeId>, round: usize) {
        let jittered = retry_order::backoff_delay(round, self.env.random_u64());
        let mut changes = self.leaders.changes();
        let leader_changed = async {
            while changes.changed().await.is_ok() {
                let leader = self.leader(shard);
                if leader.is_some() && leader != current {
                    return;
                }
            }
            std::future::pending().await
        };
        // Ignore the result: the request is retried whether the delay has passed or a new leader
        // was found.
        let _ = tokio::time::timeout(jittered, leader_changed).await;
    }

    fn leader(&self, shard: ShardId) -> Option<NodeId> {
        self.leaders.leader(shard).map(|(node, _)| node)
    }
}

/// Returns the route for a request to `shard`.
fn route(topology: &Topology, shard: ShardId) -> Route {
    Route { shard, shard_count: topology.shard_count() }
}

/// A permit that counts one request against the node's limit on concurrent requests. Dropping the
/// permit decrements the gauge of in-flight requests.
struct Permit<'a> {
    _permit: SemaphorePermit<'a>,
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        metrics::IN_FLIGHT_GAUGE.decrement(1.0);
    }
}

enum AttemptResult {
    Response(RelayResponse),
    Overloaded,
    NoResponse,
}
