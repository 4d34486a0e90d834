//! State shared between the placement controller and the rest of the node.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use heliograph_cluster_api::admin::RebalanceProgress;

/// Handle for requesting a rebalance and reading its progress.
#[derive(Debug, Default)]
pub(crate) struct ControllerHandle {
    progress: Mutex<Option<RebalanceProgress>>,
    rebalance: AtomicBool,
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

    /// Returns `true` if a rebalance was requested since the last call.
    pub(crate) fn take_rebalance_request(&self) -> bool {
        self.rebalance.swap(false, Ordering::Relaxed)
    }
}
