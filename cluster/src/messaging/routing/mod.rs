//! Routes requests to shard leaders, by a local call or over the network.
//!
//! Every [`ShardRequest`] is idempotent, so the router retries until the caller's deadline. It
//! follows leader hints and tries each replica if the leader is unknown. It abandons a pending
//! attempt as soon as another node is known to be the leader.
//!
//! Every request is charged to the current client, and waits for its turn: see [`work`].

mod request;
mod retry_order;

use std::{pin::pin, sync::Arc};

use bytes::Bytes;
use heliograph_cluster_api::{
    Env, RelayError,
    work::{self, MAX_CALL_TIME, WAITING_CALL_TIME},
};
use heliograph_transport::{CallError, NodeId, quic::MAX_CALLS_PER_PEER};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, timeout_at},
};

pub(crate) use self::request::{READ_WORK, RequestClass, Routed, ShardRequest, Target};
use self::{
    request::{Exchange, TypedExchange},
    retry_order::{RouteFailure, RoutePlan, RouteStep},
};
use crate::{
    LeaderTable, Topology,
    messaging::leader::{
        Leader,
        led_shards::{LeaderError, LeaderResult, Route},
        notifier::lane,
    },
    model::{DeviceId, MailboxKey, ShardId},
    replication::membership::Membership,
    rpc::{self, Call, Request},
    runtime::watch,
    telemetry::metrics,
};

/// Maximum number of in-flight requests per node. Further requests are rejected. At 1 KiB and 10 ms
/// per request, this allows 800,000 requests per second and takes 8 MiB.
const MAX_IN_FLIGHT_REQUESTS: usize = 8192;
/// Maximum number of concurrent long polls per node. Long polls are cheap, so the limit is higher
/// than for other requests.
pub(crate) const MAX_LONG_POLLS: usize = 16_384;
// Check that this node's own request limits add up to at most 75% of the transport's limit on
// concurrent calls per peer. That matters because all requests may go to the same peer.
const _: () = assert!(MAX_IN_FLIGHT_REQUESTS + MAX_LONG_POLLS <= MAX_CALLS_PER_PEER / 4 * 3);

/// A response from a shard's leader, with the responding node and the time at which the request was
/// sent. If the response grants a lease, its expiry is computed from that time.
#[derive(Debug)]
pub(crate) struct Reply<T> {
    pub(crate) response: T,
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

component! {
    /// Sends requests to shard leaders, with retries and concurrency limits.
    pub(crate) struct ShardRouter {
        /// Handles the requests for the shards that this node leads.
        pub(crate) local_leader: Arc<Leader>,
        membership: Arc<Membership>,
        env: Env,
    } state {
        leaders: Arc<LeaderTable> = Arc::clone(&membership.leaders),
        topology: watch::Receiver<Option<Arc<Topology>>> = membership.topology.subscribe(),
        request_permits: Semaphore = Semaphore::new(MAX_IN_FLIGHT_REQUESTS),
        long_poll_permits: Semaphore = Semaphore::new(MAX_LONG_POLLS),
    }
}

impl ShardRouter {
    /// Returns the cluster's topology (its nodes, shards and settings). Fails with `Unavailable` if
    /// this node is not part of a cluster yet.
    pub(crate) fn topology(&self) -> Result<Arc<Topology>, RelayError> {
        self.topology.borrow().clone().ok_or(RelayError::Unavailable)
    }

    /// Returns the key of a device's mailbox. Fails like [`Self::topology`].
    pub(crate) fn mailbox(&self, device: &DeviceId) -> Result<MailboxKey, RelayError> {
        Ok(self.topology()?.key_hasher().mailbox(device))
    }

    /// Sends a request to the leader of its shard, retrying until the deadline.
    ///
    /// # Errors
    /// Returns `Overloaded` if the request was not applied, and `Unavailable` if its outcome is
    /// unknown.
    pub(crate) async fn call<R: ShardRequest>(
        &self,
        request: &R,
        deadline: Instant,
    ) -> Result<R::Response, RelayError> {
        Ok(self.send(request, None, deadline).await?.response)
    }

    /// Like [`Self::send`], for a request that depends on the slots of its shard in `topology`.
    /// Fails with `Unavailable` if that shard has been split since.
    pub(crate) async fn call_in<R: ShardRequest>(
        &self,
        topology: &Topology,
        request: &R,
        deadline: Instant,
    ) -> Result<Reply<R::Response>, RelayError> {
        self.send(request, Some(route(topology, request.target())), deadline).await
    }

    /// Like [`Self::call`], but returns the whole [`Reply`]. If `pinned` is set, the request goes
    /// only to that shard.
    pub(crate) async fn send<R: ShardRequest>(
        &self,
        request: &R,
        pinned: Option<Route>,
        deadline: Instant,
    ) -> Result<Reply<R::Response>, RelayError> {
        let mut exchange = TypedExchange { request, response: None };
        let max_time = if request.may_wait() { WAITING_CALL_TIME } else { MAX_CALL_TIME };
        let reply = {
            let (target, class) = (request.target(), request.class());
            let delivery = pin!(self.deliver(&mut exchange, target, class, pinned, deadline));
            work::call(request.work(), max_time, deadline, delivery).await
        };
        let Reply { response: (), shard, node, sent_at, maybe_applied } =
            reply.ok_or(RelayError::Overloaded)??;
        let response = exchange.response.expect("a successful attempt stores its response");
        work::charge(R::response_work(&response));
        Ok(Reply { response, shard, node, sent_at, maybe_applied })
    }

    /// The part of [`Self::send`] that does not depend on the type of the request.
    async fn deliver(
        &self,
        exchange: &mut dyn Exchange,
        target: Target,
        class: RequestClass,
        pinned: Option<Route>,
        deadline: Instant,
    ) -> Result<Reply<()>, RelayError> {
        let _permit = self.acquire_permit(class)?;
        let call = async {
            // Set once an attempt has an unknown outcome, because the request may then have been
            // applied.
            let mut maybe_applied = false;
            loop {
                let topology = self.topology()?;
                if pinned.is_some_and(|old| topology.has_split_since(old.shard, old.shard_count)) {
                    return Err(RelayError::Unavailable);
                }
                let route = route(&topology, target);
                let call =
                    self.try_replicas(&topology, route, exchange, &mut maybe_applied, deadline);
                match (call.await?, target) {
                    (Some(reply), _) => return Ok(reply),
                    (None, Target::Slot(_)) => {}
                    (None, Target::Shard(_)) => return Err(RelayError::Unavailable),
                }
            }
        };
        timeout_at(deadline, call).await.unwrap_or(Err(RelayError::Unavailable))
    }

    /// Sends a request to the given node, which may be this node, on the stream of `shard`. Does
    /// not retry, and does not follow a redirect to another leader.
    pub(crate) async fn call_node<R: Request<Handler = Leader>>(
        &self,
        (node, shard): (NodeId, ShardId),
        request: R,
        deadline: Instant,
    ) -> Result<R::Response, CallError> {
        let network = &*self.membership.network;
        rpc::call(network, &*self.local_leader, (node, lane(shard)), request, deadline).await
    }

    /// Returns a random number.
    pub(crate) fn random(&self) -> u64 {
        self.env.random_u64()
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

    /// Sends a request to the replicas of one shard until a leader responds. Returns `None` if the
    /// shard has been split since `topology`.
    async fn try_replicas(
        &self,
        topology: &Topology,
        route @ Route { shard, shard_count }: Route,
        exchange: &mut dyn Exchange,
        maybe_applied: &mut bool,
        deadline: Instant,
    ) -> Result<Option<Reply<()>>, RelayError> {
        let mut plan = RoutePlan::new(topology.replicas(shard), self.leader(shard));
        let mut encoded = None;
        loop {
            let node = match plan.next_step(self.leader(shard)) {
                // A call to a silent node would hang until its connection times out. If the node
                // leads the shard after all, the other replicas redirect to it.
                RouteStep::Try(node)
                    if self.leader(shard) != Some(node)
                        && self.membership.detector.lock().is_suspected(node) =>
                {
                    plan.on_failure(node, RouteFailure::Unreachable, self.leader(shard));
                    continue;
                }
                RouteStep::Try(node) => node,
                // A removed node has no peers. Fail at once, so that the client tries another node.
                RouteStep::Backoff(_) if self.membership.is_refused() => {
                    return Err(RelayError::Unavailable);
                }
                RouteStep::Backoff(round) => {
                    let leader = self.leader(shard);
                    tokio::select! {
                        biased; // Stop at once if the shard has been split.
                        () = self.wait_for_split(shard, shard_count) => return Ok(None),
                        () = self.backoff(shard, leader, round) => {}
                    }
                    plan.on_leader_hint(self.leader(shard));
                    continue;
                }
            };
            let sent_at = Instant::now();
            let route_failure =
                match self.attempt(node, route, exchange, &mut encoded, deadline).await {
                    Some(Ok(response)) => {
                        let maybe_applied = *maybe_applied;
                        return Ok(Some(Reply { response, shard, node, sent_at, maybe_applied }));
                    }
                    Some(Err(LeaderError::Overloaded)) if !*maybe_applied => {
                        return Err(RelayError::Overloaded);
                    }
                    Some(Err(error)) => {
                        *maybe_applied |= error == LeaderError::Unknown;
                        self.classify_error(shard, node, error).ok_or(RelayError::Unavailable)?
                    }
                    None => {
                        *maybe_applied = true;
                        RouteFailure::Unreachable
                    }
                };
            ::metrics::counter!(metrics::REQUESTS_REROUTED_TOTAL).increment(1);
            plan.on_failure(node, route_failure, self.leader(shard));
        }
    }

    /// Converts the error that a node returned to the kind of failure that decides where to retry.
    /// Returns `None` if the request must not be retried. If the error names another leader,
    /// records that node as the shard's leader.
    fn classify_error(
        &self,
        shard: ShardId,
        node: NodeId,
        error: LeaderError,
    ) -> Option<RouteFailure> {
        match error {
            LeaderError::NotLeader { leader: Some((leader, term)) } if leader != node => {
                self.leaders.update(shard, term, leader);
                Some(RouteFailure::NotLeader(Some(leader)))
            }
            LeaderError::NotLeader { .. } => {
                self.leaders.invalidate(shard, node);
                Some(RouteFailure::NotLeader(None))
            }
            LeaderError::WrongShard | LeaderError::NotReady | LeaderError::Unknown => {
                Some(RouteFailure::NotReady)
            }
            // Treat a storage failure like an unreachable node, because that leader steps down and
            // the other replicas elect a new leader.
            LeaderError::Storage => Some(RouteFailure::Unreachable),
            LeaderError::Overloaded | LeaderError::UnexpectedOutcome => None,
        }
    }

    /// Sends a request to one node. Returns `None` if there is no response. `encoded` keeps the
    /// encoded request for later attempts.
    async fn attempt(
        &self,
        node: NodeId,
        route: Route,
        exchange: &mut dyn Exchange,
        encoded: &mut Option<Bytes>,
        deadline: Instant,
    ) -> Option<LeaderResult<()>> {
        let response = async {
            if node == self.membership.local_id() {
                let call = Call { from: node, deadline };
                return exchange.handle(&self.local_leader, route, call).await;
            }
            let encoded = encoded.get_or_insert_with(|| exchange.encode(route)).clone();
            match self.membership.network.call(node, lane(route.shard), encoded, deadline).await {
                Ok(response) => exchange.decode(&response),
                Err(CallError::Overloaded(_)) => Some(Err(LeaderError::Overloaded)),
                Err(_) => None,
            }
        };
        tokio::select! {
            biased; // Use a response that has arrived, even if the leader has since changed.
            response = response => response,
            () = self.wait_for_new_leader(route.shard, node) => None,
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

/// Returns the route to `target` in `topology`.
fn route(topology: &Topology, target: Target) -> Route {
    let shard = match target {
        Target::Slot(slot) => topology.shard_of(slot),
        Target::Shard(shard) => shard,
    };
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
