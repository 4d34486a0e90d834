//! Fault injection that delays or fails requests on the bulk lane, the stream between two nodes
//! that carries large transfers such as snapshots.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use heliograph_transport::{
    BoxFuture, CallError, Handler, Lane, Network, NodeId, NotifyError, PeerInfo, RoundTripTime,
    SimNetwork,
};
use parking_lot::Mutex;
use tokio::time::Instant;

#[derive(Default)]
struct State {
    delay: Duration,
    /// Number of further bulk transfer requests that succeed before all requests start to fail.
    /// `None` means that no request fails.
    fail_after: Option<usize>,
    delivered: Vec<(usize, u64)>,
    /// Number of bulk transfer requests that each node has sent and that have not completed yet.
    in_flight: BTreeMap<NodeId, usize>,
    max_in_flight: usize,
    lost: usize,
    /// Every request whose number is a multiple of this value finds the send queue full.
    overload_period: Option<usize>,
    requests: usize,
    /// The rate of each link in bytes per second, or `None` if links are infinitely fast.
    link_rate: Option<u32>,
    /// The time at which each link, from one node to another, has sent all queued requests.
    idle_at: BTreeMap<(NodeId, NodeId), Instant>,
    /// The node whose link carries only small requests in time, on any lane.
    slow_node: Option<NodeId>,
}

/// Injected faults and request statistics for large transfers between nodes, such as snapshots.
/// Shared by all nodes of a cluster.
#[derive(Clone, Default)]
pub(crate) struct BulkLaneFaults(Arc<Mutex<State>>);

/// Returns the length and hash of a request, which are enough to detect duplicates.
fn digest(bytes: &[u8]) -> (usize, u64) {
    let mut hasher = DefaultHasher::new();
    bytes.hash(&mut hasher);
    (bytes.len(), hasher.finish())
}

impl BulkLaneFaults {
    /// Delays every request for a large transfer between nodes, such as a snapshot chunk, by
    /// `delay`.
    pub(crate) fn set_delay(&self, delay: Duration) {
        self.0.lock().delay = delay;
    }

    /// Lets the next `calls` bulk transfer requests succeed, then fails all later requests until
    /// `heal` is called.
    pub(crate) fn fail_after(&self, calls: usize) {
        self.0.lock().fail_after = Some(calls);
    }

    /// Rejects one of every `period` requests, as a full send queue does.
    pub(crate) fn overload_every(&self, period: usize) {
        self.0.lock().overload_period = Some(period);
    }

    /// Makes the requests from one node to another queue for a link of this speed.
    pub(crate) fn set_link_rate(&self, bytes_per_second: u32) {
        self.0.lock().link_rate = Some(bytes_per_second);
    }

    /// Makes every request of more than 1 KiB to `node` time out, as on a saturated link.
    pub(crate) fn set_slow_node(&self, node: Option<NodeId>) {
        self.0.lock().slow_node = node;
    }

    pub(crate) fn heal(&self) {
        self.0.lock().fail_after = None;
    }

    /// Returns the number of bulk transfer requests that failed because of an injected fault.
    pub(crate) fn lost(&self) -> usize {
        self.0.lock().lost
    }

    /// Returns how many snapshot chunks were delivered in total, and how many of them were
    /// distinct. Every request over 64 KiB counts as a chunk.
    pub(crate) fn chunks(&self) -> (usize, usize) {
        let state = self.0.lock();
        let mut chunks: Vec<_> =
            state.delivered.iter().filter(|(bytes, _)| *bytes > 64 * 1024).collect();
        let total = chunks.len();
        chunks.sort();
        chunks.dedup();
        (total, chunks.len())
    }

    /// Returns the highest number of large transfer requests that a single node had in flight at
    /// the same time.
    pub(crate) fn max_in_flight(&self) -> usize {
        self.0.lock().max_in_flight
    }

    fn start_call(&self, node: NodeId) -> InFlightGuard {
        let mut state = self.0.lock();
        let count = state.in_flight.entry(node).or_default();
        *count += 1;
        let count = *count;
        state.max_in_flight = state.max_in_flight.max(count);
        InFlightGuard { faults: self.clone(), node }
    }

    fn is_overloaded(&self) -> bool {
        let mut state = self.0.lock();
        state.requests += 1;
        let is_full =
            state.overload_period.is_some_and(|period| state.requests.is_multiple_of(period));
        state.lost += usize::from(is_full);
        is_full
    }

    /// Queues a request of `bytes` bytes for a link, and returns how long the request is delayed.
    fn enqueue(&self, link: (NodeId, NodeId), bytes: usize) -> Duration {
        let (mut state, now) = (self.0.lock(), Instant::now());
        let (Some(rate), delay) = (state.link_rate, state.delay) else { return state.delay };
        let idle_at = state.idle_at.entry(link).or_insert(now);
        *idle_at = now.max(*idle_at) + Duration::from_secs(bytes as u64) / rate;
        *idle_at - now + delay
    }

    fn should_fail(&self) -> bool {
        let mut state = self.0.lock();
        let should_fail = state.fail_after == Some(0);
        state.lost += usize::from(should_fail);
        should_fail
    }

    fn record_delivery(&self, digest: (usize, u64)) {
        let mut state = self.0.lock();
        state.delivered.push(digest);
        if let Some(remaining) = &mut state.fail_after {
            *remaining = remaining.saturating_sub(1);
        }
    }

    /// Wraps a node's network so that the injected faults apply to its large transfers, such as
    /// snapshots.
    pub(crate) fn wrap(&self, inner: Arc<SimNetwork>) -> Arc<dyn Network> {
        Arc::new(FaultyNetwork { inner, faults: self.clone() })
    }
}

/// Counts a request as in flight until dropped.
struct InFlightGuard {
    faults: BulkLaneFaults,
    node: NodeId,
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        *self.faults.0.lock().in_flight.get_mut(&self.node).unwrap() -= 1;
    }
}

struct FaultyNetwork {
    inner: Arc<SimNetwork>,
    faults: BulkLaneFaults,
}

impl Network for FaultyNetwork {
    fn local_id(&self) -> NodeId {
        self.inner.local_id()
    }

    fn serve(&self, handler: Arc<dyn Handler>) {
        self.inner.serve(handler);
    }

    fn set_peers(&self, peers: Vec<(NodeId, String)>) {
        self.inner.set_peers(peers);
    }

    fn set_generation(&self, generation: u32) {
        self.inner.set_generation(generation);
    }

    fn is_connected(&self, peer: NodeId) -> bool {
        self.inner.is_connected(peer)
    }

    fn peer_info(&self, peer: NodeId) -> Option<PeerInfo> {
        self.inner.peer_info(peer)
    }

    fn round_trip_time(&self, peer: NodeId) -> Option<RoundTripTime> {
        self.inner.round_trip_time(peer)
    }

    fn call(
        &self,
        to: NodeId,
        lane: Lane,
        request: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        if request.len() > 1024 && self.faults.0.lock().slow_node == Some(to) {
            return Box::pin(async move {
                tokio::time::sleep_until(deadline).await;
                Err(CallError::DeadlineExceeded(to))
            });
        }
        if lane != Lane::Bulk {
            return self.inner.call(to, lane, request, deadline);
        }
        let (inner, faults) = (Arc::clone(&self.inner), self.faults.clone());
        Box::pin(async move {
            if faults.is_overloaded() {
                return Err(CallError::Overloaded(to));
            }
            let digest = digest(&request);
            let _guard = faults.start_call(inner.local_id());
            tokio::time::sleep(faults.enqueue((inner.local_id(), to), request.len())).await;
            if faults.should_fail() {
                return Err(CallError::ConnectionLost(to));
            }
            let response = inner.call(to, lane, request, deadline).await?;
            faults.record_delivery(digest);
            Ok(response)
        })
    }

    fn notify(&self, to: NodeId, lane: Lane, payload: Bytes) -> Result<(), NotifyError> {
        self.inner.notify(to, lane, payload)
    }

    fn shutdown(&self) -> BoxFuture<'static, ()> {
        self.inner.shutdown()
    }
}
