//! The conditions that components record about this node, such as a failed disk.
//!
//! [`crate::replication::readiness`] combines them with the state of the replicas.

mod disk;
pub(crate) mod disk_space;

use std::collections::BTreeSet;

use heliograph_cluster_api::admin::Alarms;
use heliograph_storage::GroupId;
use parking_lot::Mutex;

use self::disk::DiskHealth;
use crate::runtime::watch;

component! {
    /// The health of this node's disk, its alarms, and its progress after startup.
    pub(crate) struct NodeHealth {} state {
        /// Failure, stall and free space status of the local disk.
        pub(crate) disk: DiskHealth,
        /// Conditions on this node that operators must know about.
        pub(crate) alarms: Alarms = Alarms::with_gauge(crate::telemetry::metrics::ALARMS),
        /// Whether every replica has caught up with its leader since this process started.
        pub(crate) has_caught_up: watch::Sender<bool> = watch::Sender::new(false),
        /// The Raft groups for which this node has searched for missing blobs, and tried to fetch
        /// them, at least once since startup.
        pub(crate) checked_blobs: Mutex<BTreeSet<GroupId>>,
    }
}

impl NodeHealth {
    /// Returns `true` while this node's replicas have not yet caught up with their leaders after
    /// startup. During that time the local data may be out of date, so the node must not use it to
    /// reject a client permanently.
    pub(crate) fn is_catching_up(&self) -> bool {
        !*self.has_caught_up.borrow()
    }

    /// Returns `true` if the blob repair has run for this group at least once since startup. The
    /// repair searches for missing blobs and tries to fetch them.
    pub(crate) fn has_checked_blobs(&self, group: GroupId) -> bool {
        self.checked_blobs.lock().contains(&group)
    }
}
