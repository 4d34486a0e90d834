//! State shared between the placement controller and the rest of the node.

use std::{collections::BTreeMap, sync::atomic::AtomicBool, time::Duration};

use parking_lot::Mutex;

use heliograph_cluster_api::admin::RebalanceProgress;
use heliograph_transport::NodeId;

/// Handle for requesting a rebalance and reading its progress.
#[derive(Debug, Default)]
pub(crate) struct ControllerHandle {
    /// The rebalance progress, or `None` if this node is not the metadata leader.
    pub(crate) progress: Mutex<Option<RebalanceProgress>>,
    /// Set on the metadata leader to request an immediate rebalance instead of slow background
    /// balancing. The controller resets the flag, and rebalances until the cluster is balanced.
    pub(crate) is_rebalance_requested: AtomicBool,
    /// The silent nodes that keep their replicas because of an outage of their zone, each with the
    /// time that remains.
    pub(crate) zone_waits: Mutex<BTreeMap<NodeId, Duration>>,
}
