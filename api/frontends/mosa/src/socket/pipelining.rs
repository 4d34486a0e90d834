//! Limits the cluster requests that one network's WebSockets have in flight.
//!
//! The CPU budget does not cover the work that a request causes on other nodes. Without this limit,
//! a few dozen connections could fill the queues of the router and the shards.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use heliograph_cluster_api::{RelayError, storage::NetworkId};

/// Number of requests at which each of a network's connections may have only one. It is 1/8 of a
/// node's limit, and allows 200,000 requests per second at a latency of 5 ms.
const MAX_REQUESTS_PER_NETWORK: usize = 1024;
/// Number of counters. Network ids are keyed hashes, so a client cannot choose whose counter it
/// shares.
const COUNTERS: usize = 4096;
/// Smallest window. A few slow requests must not stall the other devices of a shared connection.
const MIN_WINDOW: usize = 4;

/// Returns the number of requests that a connection may have in flight after a send with this
/// `error`. No quota counts rejected messages, so each rejection halves the window, as in TCP.
pub(super) fn next_window(window: usize, max: usize, error: Option<&RelayError>) -> usize {
    match error {
        None => window + 1,
        Some(RelayError::Unavailable) => window,
        Some(_) => (window / 2).max(MIN_WINDOW),
    }
    .min(max)
}

/// The number of unfinished requests of each network.
pub(crate) struct PipelineLimiter(Box<[AtomicUsize]>);

impl Default for PipelineLimiter {
    fn default() -> Self {
        Self((0..COUNTERS).map(|_| AtomicUsize::new(0)).collect())
    }
}

impl PipelineLimiter {
    pub(super) fn start(&self, network: NetworkId) {
        self.counter(network).fetch_add(1, Relaxed);
    }

    pub(super) fn finish(&self, network: NetworkId, requests: usize) {
        self.counter(network).fetch_sub(requests, Relaxed);
    }

    pub(super) fn is_full(&self, network: NetworkId) -> bool {
        self.counter(network).load(Relaxed) >= MAX_REQUESTS_PER_NETWORK
    }

    fn counter(&self, NetworkId(id): NetworkId) -> &AtomicUsize {
        &self.0[id as usize % COUNTERS]
    }
}
