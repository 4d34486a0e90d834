//! Paces the transfers with which replicas catch up: snapshots and the repair of blobs.
//!
//! Each chunk needs a [`ChunkPermit`] from the node that runs the transfer, which is the sender of a
//! snapshot and the receiver of a blob. The node waits for the permit before it starts the call, so
//! a low rate never causes a timeout. A permit stands for two limits:
//!
//! - The [`TransferWindow`] of the peer, which fills the link without a long queue.
//! - The setting `catch-up-bandwidth`, if the peer is in another zone.
//!
//! Raft entries and the uploads and downloads of clients need no permit.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use heliograph_cluster_api::gcra::{Bucket, Gcra};
use heliograph_transport::{Network, NodeId, TransferWindow, WindowSlot};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{metadata::topology::Topology, runtime::watch, telemetry::metrics};

component! {
    /// Hands out the permits for all catch-up transfers of a node.
    pub(crate) struct CatchUpLimiter {
        network: Arc<dyn Network>,
        topology: watch::Receiver<Option<Arc<Topology>>>,
    } state {
        /// The window of each peer that has had a transfer.
        windows: Mutex<BTreeMap<NodeId, Arc<TransferWindow>>>,
        /// Makes chunks wait for the rate limit in the order of their arrival.
        turn: tokio::sync::Mutex<()>,
        bucket: Mutex<Bucket>,
    }
}

impl CatchUpLimiter {
    /// Waits until a chunk of `bytes` bytes may be sent to `peer` or requested from it.
    pub(crate) async fn acquire(&self, peer: NodeId, bytes: usize) -> ChunkPermit<'_> {
        let window = Arc::clone(self.windows.lock().entry(peer).or_default());
        let round_trip = self.network.round_trip_time(peer).unwrap_or_default().minimum;
        let slot = window.reserve(bytes, round_trip).await;
        let cost = match self.is_limited(peer) {
            true => self.wait_for_rate(peer, bytes as u64).await,
            false => Duration::ZERO,
        };
        ChunkPermit { limiter: self, peer, slot, bytes, cost }
    }

    /// Returns `true` if `catch-up-bandwidth` limits the transfers between this node and `peer`.
    pub(crate) fn is_limited(&self, peer: NodeId) -> bool {
        self.rate_limit(peer).is_some()
    }

    /// Waits until the rate limit allows `bytes`, and returns the backlog that they have added.
    async fn wait_for_rate(&self, peer: NodeId, bytes: u64) -> Duration {
        let _turn = self.turn.lock().await;
        // Read the setting after the wait for the turn, so that a change applies to queued chunks.
        let Some(limit) = self.rate_limit(peer) else { return Duration::ZERO };
        let wait = limit.wait(self.bucket.lock().backlog(Instant::now()), bytes);
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        self.bucket.lock().add(limit.cost(bytes), Instant::now());
        limit.cost(bytes)
    }

    /// Returns the limit for transfers with `peer`. A burst may contain the traffic of 1 s.
    fn rate_limit(&self, peer: NodeId) -> Option<Gcra> {
        let rate = self.topology.borrow().as_ref()?.settings.current().catch_up_bandwidth;
        (rate > 0 && self.is_in_other_zone(peer))
            .then(|| Gcra::new(rate, Duration::from_secs(1), rate))
    }

    fn is_in_other_zone(&self, peer: NodeId) -> bool {
        let Some(topology) = self.topology.borrow().clone() else { return false };
        let zone = |node| topology.member(node).map(|member| &member.zone);
        zone(peer) != zone(self.network.local_id())
    }
}

/// The permission to transfer one chunk. Drop it if the outcome of the call is unknown.
pub(crate) struct ChunkPermit<'a> {
    limiter: &'a CatchUpLimiter,
    peer: NodeId,
    slot: WindowSlot,
    bytes: usize,
    cost: Duration,
}

impl ChunkPermit<'_> {
    /// Records that the chunk has arrived.
    pub(crate) fn delivered(self) {
        let zone = if self.limiter.is_in_other_zone(self.peer) { "other" } else { "same" };
        ::metrics::counter!(metrics::CATCH_UP_BYTES_TOTAL, "peer_zone" => zone)
            .increment(self.bytes as u64);
        self.slot.delivered();
    }

    /// Records that the chunk was not sent, so that it does not count toward the rate limit.
    pub(crate) fn unused(self) {
        self.limiter.bucket.lock().refund(self.cost, Instant::now());
    }
}
