//! State shared between the placement controller and the rest of the node.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use parking_lot::Mutex;

use heliograph_cluster_api::admin::RebalanceProgress;
use heliograph_transport::NodeId;

/// Handle for requesting a rebalance and reading its progress.
#[derive(Debug, Default)]
pub(crate) struct ControllerHandle {
    progress: Mutex<Option<RebalanceProgress>>,
    rebalance: AtomicBool,
    zone_waits: Mutex<BTreeMap<NodeId, Duration>>,
}

impl ControllerHandle {
    /// Returns the rebalance progress, or `None` if this node is not the metadata leader.
    pub(crate) fn progress(&self) -> Option<RebalanceProgress> {
        *self.progress.lock()
    }

    /// Requests an immediate rebalance instead of slow background balancing. The request ends once
    /// the cluster is balanced. Call this on the metadata leader.
    pub(crate) fn rebalance(&self) {
        self.rebalance.store(true, Ordering::Relaxed);
    }

    /// Publishes the rebalance progress, or `None` if this node is not the metadata leader.
    pub(crate) fn publish(&self, progress: Option<RebalanceProgress>) {
        *self.progress.lock() = progress;
    }

    /// Returns the silent nodes that keep their replicas because of an outage of their zone, each
    /// with the time that remains.
    pub(crate) fn zone_waits(&self) -> BTreeMap<NodeId, Duration> {
        self.zone_waits.lock().clone()
    }

    /// Publishes the value that [`Self::zone_waits`] returns.
    pub(crate) fn publish_zone_waits(&self, waits: &BTreeMap<NodeId, Duration>) {
        self.zone_waits.lock().clone_from(waits);
    }

    /// Returns `true` if a rebalance was requested since the last call.
    pub(crate) fn take_rebalance_request(&self) -> bool {
        self.rebalance.swap(false, Ordering::Relaxed)
    }
}
