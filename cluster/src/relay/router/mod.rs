//! From a mailbox to the leader of its shard: a local call, or one over the network, with the
//! caller's deadline.
//!
//! Every request may be repeated (see [`super::wire`]), so the router asks on until the deadline:
//! it follows hints, asks replicas in turn where nobody is known to lead, and leaves a node that
//! does not answer as soon as another one is known to lead.

pub(crate) mod outbound;
mod plan;
mod sequencer;

use std::sync::Arc;

use bytes::Bytes;
use heliograph_cluster_api::{Env, RelayError};
use heliograph_transport::{CallError, NodeId, quic::MAX_CALLS_PER_PEER};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::Instant,
};

use super::{
    leader::service::ShardService,
    wire::{self, LeaderError, RelayNotice, RelayRequest, RelayResponse},
};
use crate::{
    LeaderTable, Topology, metrics,
    model::{MailboxKey, ShardId},
    node::context::Context,
    rpc::peer_client::PeerClient,
    watch,
};
use plan::{RouteFailure, RoutePlan, RouteStep};

/// Requests of this node under way; a further one is refused. At 1 KiB and 10 ms each this is
/// 800,000 requests a second and 8 MiB.
const MAX_IN_FLIGHT_REQUESTS: usize = 8192;
/// Long polls of this node under way: they cost nearly nothing, so there may be more.
const MAX_LONG_POLLS: usize = 16_384;
// All of them may be for one node, which has as much to do with this one.
const _: () = assert!(MAX_IN_FLIGHT_REQUESTS + MAX_LONG_POLLS <= MAX_CALLS_PER_PEER / 4 * 3);

/// Which limit a request counts against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestClass {
    /// Answered as soon as may be.
    Normal,
    /// A long poll.
    LongPoll,
    /// The node's own: subscriptions and their updates, bounded where they are made.
    Internal,
}

/// An answer, and what is needed to count a lease from it.
#[derive(Debug)]
pub(crate) struct RoutedResponse {
    pub(crate) response: RelayResponse,
    /// Who answered.
    pub(crate) node: NodeId,
    /// When it was asked.
    pub(crate) sent_at: Instant,
}

/// See the module.
pub(crate) struct ShardRouter {
    local: NodeId,
    service: Arc<ShardService>,
    peers: PeerClient,
    leaders: Arc<LeaderTable>,
    topology: watch::Receiver<Option<Arc<Topology>>>,
    env: Env,
    request_permits: Semaphore,
    long_poll_permits: Semaphore,
    context: Arc<Context>,
}

impl ShardRouter {
    /// What this node does as a leader.
    pub(crate) fn service(&self) -> &Arc<ShardService> {
        &self.service
    }

    pub(crate) fn new(service: Arc<ShardService>, context: Arc<Context>) -> Self {
        let deps = &service.deps;
        Self {
            local: deps.local,
            peers: deps.peers.clone(),
            leaders: Arc::clone(&deps.leaders),
            topology: deps.topology.clone(),
            env: deps.env.clone(),
            request_permits: Semaphore::new(MAX_IN_FLIGHT_REQUESTS),
            long_poll_permits: Semaphore::new(MAX_LONG_POLLS),
            service,
            context,
        }
    }

    /// What the parts of this node share.
    pub(crate) fn context(&self) -> &Arc<Context> {
        &self.context
    }

    /// What the cluster agreed on, once it is formed.
    pub(crate) fn topology(&self) -> Result<Arc<Topology>, RelayError> {
        self.topology.borrow().clone().ok_or(RelayError::Unavailable)
    }

    /// Waits until the topology is as it is to be; none where the node ends before.
    pub(crate) async fn wait_for_topology(
        &self,
        predicate: impl Fn(&Topology) -> bool,
    ) -> Option<Arc<Topology>> {
        let mut topology = self.topology.clone();
        let result =
            topology.wait_for(|topology| topology.as_deref().is_some_and(&predicate)).await;
        result.ok()?.clone()
    }

    /// Asks the leader of the mailbox's shard.
    pub(crate) async fn call(
        &self,
        mailbox: &MailboxKey,
        class: RequestClass,
        request: &RelayRequest,
        deadline: Instant,
    ) -> Result<RoutedResponse, RelayError> {
        let shard = self.topology()?.shard_of(mailbox.slot());
        self.call_shard(shard, class, request, deadline).await
    }

    /// Asks the leader of a shard, until the deadline.
    pub(crate) async fn call_shard(
        &self,
        shard: ShardId,
        class: RequestClass,
        request: &RelayRequest,
        deadline: Instant,
    ) -> Result<RoutedResponse, RelayError> {
        let _permit = self.acquire_permit(class)?;
        let call = self.call_with_retries(shard, request, deadline);
        tokio::time::timeout_at(deadline, call).await.unwrap_or(Err(RelayError::Unavailable))
    }

    /// Asks one node once, whatever it leads.
    pub(crate) async fn call_node(
        &self,
        node: NodeId,
        shard: ShardId,
        request: RelayRequest,
        deadline: Instant,
    ) -> Result<RelayResponse, CallError> {
        if node == self.local {
            return Ok(self.service.handle(node, request, deadline).await);
        }
        let payload = wire::encode_outgoing(&request, 0);
        let response = self.peers.call(node, shard, payload, deadline).await?;
        wire::decode(&response).ok_or(CallError::Rejected(node))
    }

    /// Tells a leader that there is no such connection here.
    pub(crate) fn report_orphaned(&self, leader: NodeId, shard: ShardId, session_id: u64) {
        if leader == self.local {
            self.service.on_orphaned(leader, session_id);
        } else {
            self.notify(leader, shard, &RelayNotice::Orphaned { session_id });
        }
    }

    /// Sends a notice; it may be lost. Answers whether it left.
    pub(crate) fn notify(&self, to: NodeId, shard: ShardId, notice: &RelayNotice) -> bool {
        let content_bytes = match notice {
            RelayNotice::Ephemeral { payload, .. } => payload.len(),
            _ => 0,
        };
        let payload = wire::encode_outgoing(notice, content_bytes);
        self.peers.notify(to, shard, payload).is_ok()
    }

    /// A random number.
    pub(crate) fn random(&self) -> u64 {
        self.env.random_u64()
    }

    /// This node.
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

    async fn call_with_retries(
        &self,
        shard: ShardId,
        request: &RelayRequest,
        deadline: Instant,
    ) -> Result<RoutedResponse, RelayError> {
        let topology = self.topology()?;
        let mut plan = RoutePlan::new(topology.replicas(shard), self.leader(shard));
        let mut payload = None;
        // An earlier attempt whose end nobody knows.
        let mut maybe_applied = false;
        loop {
            let node = match plan.next_step(self.leader(shard)) {
                RouteStep::Try(node) => node,
                RouteStep::Backoff(backoff) => {
                    let leader = self.leader(shard);
                    self.backoff(shard, leader, backoff).await;
                    plan.on_leader_hint(self.leader(shard));
                    continue;
                }
            };
            let sent_at = Instant::now();
            let attempt = self.attempt(node, shard, request, &mut payload, deadline).await;
            let route_failure = match attempt {
                AttemptResult::Response(RelayResponse::Failed(LeaderError::Overloaded))
                | AttemptResult::Overloaded => {
                    let overloaded = RelayError::Overloaded;
                    return Err(if maybe_applied { RelayError::Unavailable } else { overloaded });
                }
                AttemptResult::Response(RelayResponse::Failed(error)) => {
                    maybe_applied |= error == LeaderError::Unknown;
                    self.classify_error(shard, node, error)
                }
                AttemptResult::Response(response) => {
                    return Ok(RoutedResponse { response, node, sent_at });
                }
                AttemptResult::NoResponse => {
                    maybe_applied = true;
                    RouteFailure::Unreachable
                }
            };
            ::metrics::counter!(metrics::REQUESTS_REROUTED_TOTAL).increment(1);
            plan.on_failure(node, route_failure, self.leader(shard));
        }
    }

    /// What a failure means for the plan.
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
            LeaderError::NotReady | LeaderError::Unknown | LeaderError::Overloaded => {
                RouteFailure::NotReady
            }
            // That node steps down; the others will elect.
            LeaderError::Storage => RouteFailure::Unreachable,
        }
    }

    async fn attempt(
        &self,
        node: NodeId,
        shard: ShardId,
        request: &RelayRequest,
        payload: &mut Option<Bytes>,
        deadline: Instant,
    ) -> AttemptResult {
        if node == self.local {
            return tokio::select! {
                biased; // an answer that is there counts, whoever leads by now
                // Boxed: it is large, and most requests go to other nodes.
                response = Box::pin(self.service.handle(node, request.clone(), deadline)) => {
                    AttemptResult::Response(response)
                }
                () = self.wait_for_new_leader(shard, node) => AttemptResult::NoResponse,
            };
        }
        let payload = payload.get_or_insert_with(|| {
            let content_bytes = match request {
                RelayRequest::Enqueue(enqueue) => enqueue.content.len(),
                _ => 0,
            };
            wire::encode_outgoing(request, content_bytes)
        });
        let result = tokio::select! {
            biased; // an answer that is there counts, whoever leads by now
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

    /// Waits until another node than `asked` is known to lead.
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

    /// Waits for `pause` with jitter, or until another leader than `known` is heard of.
    async fn backoff(&self, shard: ShardId, current: Option<NodeId>, backoff: std::time::Duration) {
        let permille = 500 + u32::try_from(self.env.random_u64() % 1000).unwrap_or(0);
        let jittered = backoff * permille / 1000;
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
        // Whichever comes first.
        let _ = tokio::time::timeout(jittered, leader_changed).await;
    }

    fn leader(&self, shard: ShardId) -> Option<NodeId> {
        self.leaders.leader(shard).map(|(node, _)| node)
    }
}

/// Room for a request under way.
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
