//! What the rest of the node asks of the controller, and learns from it.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use heliograph_cluster_api::admin::RebalanceProgress;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct ControllerHandle {
    progress: Mutex<Option<RebalanceProgress>>,
    rebalance: AtomicBool,
}

impl ControllerHandle {
    /// How far the cluster is; only the node that leads meta knows.
    pub(crate) fn progress(&self) -> Option<RebalanceProgress> {
        *self.progress.lock()
    }

    /// Lets the load be evened out now, and not slowly and later. Ends once there is nothing left
    /// to even out. To be asked of the node that leads meta.
    pub(crate) fn rebalance(&self) {
        self.rebalance.store(true, Ordering::Relaxed);
    }

    /// Tells how far the cluster is; nothing where another node knows.
    pub(crate) fn publish(&self, progress: Option<RebalanceProgress>) {
        *self.progress.lock() = progress;
    }

    /// Whether somebody asked for the load to be evened out since the last call.
    pub(crate) fn take_rebalance_request(&self) -> bool {
        self.rebalance.swap(false, Ordering::Relaxed)
    }
}
