//! Requests that the leader of a shard handles.

use bytes::Bytes;
use heliograph_cluster_api::work::Work;
use heliograph_transport::BoxFuture;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    messaging::leader::{
        Leader,
        led_shards::{LeaderError, LeaderResult, Route},
    },
    model::{ShardId, Slot},
    rpc::{self, Call, Encoded, Request},
    telemetry::metrics,
};

/// The work that is assumed for a read of unknown size, until its response arrives. Most reads are
/// smaller, and a larger one takes longer.
pub(crate) const READ_WORK: Work = Work { calls: 1, rows: 4, bytes: 4096 };

/// A request to the leader of a shard. It travels as a [`Routed`] request.
///
/// Every such request must be idempotent, because the router retries it while its outcome is
/// unknown.
pub(crate) trait ShardRequest:
    Clone + Serialize + DeserializeOwned + Send + Sync + 'static
{
    /// See [`Request::NAME`].
    const NAME: &'static str;
    /// Whether the response is the outcome of a command, which stays true after a split. Any other
    /// response is discarded if the shard was split while the handler ran.
    const IS_COMMAND: bool = false;
    type Response: Serialize + DeserializeOwned + Send;

    /// Returns the destination of the request.
    fn target(&self) -> Target;

    /// Handles the request on the node that the sender believes to be the leader.
    fn handle(
        self,
        leader: &Leader,
        call: Call,
    ) -> impl Future<Output = LeaderResult<Self::Response>> + Send;

    /// Returns `true` if a majority must confirm the leadership before the handler runs. A command
    /// is confirmed when it is proposed. Any other exception must tolerate a second leader.
    fn must_be_current(&self) -> bool {
        !Self::IS_COMMAND
    }

    /// Returns the concurrency limit that applies to the request on the sending node.
    fn class(&self) -> RequestClass {
        RequestClass::Normal
    }

    /// See [`Request::content_bytes`].
    fn content_bytes(&self) -> usize {
        0
    }

    /// See [`Request::response_bytes`].
    fn response_bytes(_response: &Self::Response) -> usize {
        0
    }

    /// Returns the work for which the client is charged before the request is sent.
    fn work(&self) -> Work {
        Work { rows: 1, ..Work::call(self.content_bytes()) }
    }

    /// Returns the further work that the response reveals.
    fn response_work(response: &Self::Response) -> Work {
        Work { bytes: Self::response_bytes(response), ..Work::default() }
    }

    /// Returns `true` if the handler may wait for a message or a lock.
    fn may_wait(&self) -> bool {
        self.class() == RequestClass::LongPoll
    }
}

/// The destination of a [`ShardRequest`].
#[derive(Clone, Copy)]
pub(crate) enum Target {
    /// The shard that owns the slot. The request follows the slot if a split moves it.
    Slot(Slot),
    /// One shard. The request fails if the shard is split, so that the caller can choose again.
    Shard(ShardId),
}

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

/// A [`ShardRequest`], and the shard to which its sender addressed it.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Routed<R>(pub(crate) Route, pub(crate) R);

impl<R: ShardRequest> Routed<R> {
    /// Encodes a request with its route, without cloning the request.
    pub(crate) fn encode(route: Route, request: &R) -> Encoded<Self> {
        Encoded::from_fields(&(route, request), request.content_bytes())
    }
}

impl<R: ShardRequest> Request for Routed<R> {
    const NAME: &'static str = R::NAME;
    const HAS_FIELD_NAMES: bool = false;
    type Handler = Leader;
    type Response = LeaderResult<R::Response>;

    async fn handle(self, leader: &Leader, call: Call) -> Option<Self::Response> {
        metrics::SERVED_CALLS.increment(1);
        let route = self.0;
        if !leader.shards.is_current(route) {
            return Some(Err(LeaderError::WrongShard));
        }
        if self.1.must_be_current()
            && let Err(error) = leader.shards.confirm_leader(route.shard).await
        {
            return Some(Err(error));
        }
        Some(match self.1.handle(leader, call).await {
            Ok(outcome) if R::IS_COMMAND => Ok(outcome),
            // The shard was split meanwhile, so a lease or a redirect in the response may belong to
            // another shard than the sender assumes.
            _ if !leader.shards.is_current(route) => Err(LeaderError::Unknown),
            response => response,
        })
    }

    fn content_bytes(&self) -> usize {
        self.1.content_bytes()
    }

    fn response_bytes(response: &Self::Response) -> usize {
        response.as_ref().map_or(0, R::response_bytes)
    }
}

/// A request and the place for its response. The router uses it as a trait object, so that its
/// retry logic is compiled once and not for each type of request.
pub(super) trait Exchange: Send {
    /// Runs the request's handler on this node, and stores the response.
    fn handle<'a>(
        &'a mut self,
        leader: &'a Leader,
        route: Route,
        call: Call,
    ) -> BoxFuture<'a, Option<LeaderResult<()>>>;

    /// Encodes the request for another node.
    fn encode(&self, route: Route) -> Bytes;

    /// Stores the response of another node. Returns `None` if that response is malformed.
    fn decode(&mut self, response: &[u8]) -> Option<LeaderResult<()>>;
}

/// The [`Exchange`] for a request of type `R`.
pub(super) struct TypedExchange<'a, R: ShardRequest> {
    pub(super) request: &'a R,
    pub(super) response: Option<R::Response>,
}

impl<R: ShardRequest> TypedExchange<'_, R> {
    fn store(&mut self, result: LeaderResult<R::Response>) -> LeaderResult<()> {
        self.response = Some(result?);
        Ok(())
    }
}

impl<R: ShardRequest> Exchange for TypedExchange<'_, R> {
    fn handle<'a>(
        &'a mut self,
        leader: &'a Leader,
        route: Route,
        call: Call,
    ) -> BoxFuture<'a, Option<LeaderResult<()>>> {
        Box::pin(async move {
            let result = Routed(route, self.request.clone()).handle(leader, call).await?;
            Some(self.store(result))
        })
    }

    fn encode(&self, route: Route) -> Bytes {
        Routed::encode(route, self.request).bytes
    }

    fn decode(&mut self, response: &[u8]) -> Option<LeaderResult<()>> {
        Some(self.store(rpc::read_response::<Routed<R>>(response)?))
    }
}
