//! Blocks Raft traffic with a peer until the peer has confirmed that this node's disk was not
//! rolled back.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use heliograph_storage::GroupId;
use heliograph_transport::{Network, NodeId};
use parking_lot::RwLock;

use crate::metadata::features::Feature;

/// The peers and replicas between which Raft RPCs may flow.
#[derive(Debug, Default)]
pub(crate) struct RollbackGate {
    /// The peers that have compared this node's progress counter since the process started.
    pub(crate) checked_by: RwLock<BTreeSet<NodeId>>,
    /// The incarnation of each local replica that was rolled back and must be re-seeded.
    pub(crate) rolled_back: RwLock<BTreeMap<GroupId, u32>>,
}

/// One replica's view of the [`RollbackGate`].
#[derive(Clone, Debug)]
pub(crate) struct ReplicaGate {
    pub(crate) gate: Arc<RollbackGate>,
    pub(crate) group: GroupId,
    pub(crate) incarnation: u32,
}

impl ReplicaGate {
    /// Returns whether the replica may send RPCs to `peer` and serve RPCs from it.
    pub(crate) fn allows(&self, network: &dyn Network, peer: NodeId) -> bool {
        let is_checked = self.gate.checked_by.read().contains(&peer);
        (is_checked || supports_progress_counters(network, peer) == Some(false))
            && !self.is_rolled_back()
    }

    /// Returns whether the replica was rolled back.
    pub(crate) fn is_rolled_back(&self) -> bool {
        self.gate.rolled_back.read().get(&self.group) == Some(&self.incarnation)
    }
}

/// Returns whether the release that `peer` runs has progress counters, or `None` if the peer is
/// not connected.
pub(crate) fn supports_progress_counters(network: &dyn Network, peer: NodeId) -> Option<bool> {
    let features = network.peer_info(peer)?.capabilities.features;
    Some(features & Feature::RollbackDetection.bit() != 0)
}
