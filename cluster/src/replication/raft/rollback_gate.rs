//! Protects Raft from a disk that was rolled back to an older state. After startup, Raft traffic
//! with each peer is blocked until that peer has checked this node for a disk rollback.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use heliograph_storage::GroupId;
use heliograph_transport::NodeId;
use parking_lot::RwLock;

use crate::metadata::group_ids::LOCAL_COUNTER_GROUP;

/// Records which peers have checked this node for a disk rollback, and which local replicas were
/// rolled back. This decides which Raft RPCs are allowed.
#[derive(Debug, Default)]
pub(crate) struct RollbackGate {
    /// The peers that have checked this node for a disk rollback since the process started.
    pub(crate) checked_by: RwLock<BTreeSet<NodeId>>,
    /// The local replicas that were rolled back to an older disk state and must be re-seeded. Maps
    /// each group to its replica's incarnation (generation number).
    pub(crate) rolled_back: RwLock<BTreeMap<GroupId, u32>>,
}

impl RollbackGate {
    /// The key in `rolled_back` that stands for replicas of which the restored disk has no trace,
    /// because they were created later. It is replaced by those replicas once the metadata is known.
    pub(crate) const FORGOTTEN_REPLICAS: GroupId = LOCAL_COUNTER_GROUP;

    pub(crate) fn new(rolled_back: BTreeMap<GroupId, u32>) -> Self {
        Self { checked_by: RwLock::default(), rolled_back: RwLock::new(rolled_back) }
    }

    /// Returns `true` if this node may have had replicas that it no longer knows of. It must not
    /// start an empty replica, which could reuse a Raft id that has already voted.
    pub(crate) fn may_have_forgotten_replicas(&self) -> bool {
        self.rolled_back.read().contains_key(&Self::FORGOTTEN_REPLICAS)
    }
}

/// Decides whether one local replica may exchange Raft RPCs, using the disk rollback checks
/// recorded in the [`RollbackGate`].
#[derive(Clone, Debug)]
pub(crate) struct ReplicaGate {
    pub(crate) gate: Arc<RollbackGate>,
    pub(crate) group: GroupId,
    pub(crate) incarnation: u32,
}

impl ReplicaGate {
    /// Returns `true` if the disk rollback checks allow this replica to exchange Raft RPCs with
    /// `peer`.
    pub(crate) fn allows(&self, peer: NodeId) -> bool {
        let is_checked = self.gate.checked_by.read().contains(&peer);
        is_checked && !self.is_rolled_back()
    }

    /// Returns `true` if this replica's data was found to be rolled back to an older disk state.
    pub(crate) fn is_rolled_back(&self) -> bool {
        self.gate.rolled_back.read().get(&self.group) == Some(&self.incarnation)
    }
}
