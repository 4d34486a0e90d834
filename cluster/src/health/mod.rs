//! The conditions that components record about this node, such as a failed disk.
//!
//! [`crate::readiness`] combines them with the state of the replicas.

mod disk;

use std::{collections::BTreeSet, sync::Arc};

use heliograph_cluster_api::admin::Alarms;
use heliograph_storage::GroupId;
use parking_lot::Mutex;

use self::disk::DiskHealth;
use crate::watch;

/// The health of this node's disk, its alarms, and its progress after startup.
pub(crate) struct NodeHealth {
    /// Failure, stall and free space status of the local disk.
    pub(crate) disk: DiskHealth,
    /// Conditions on this node that operators must know about.
    pub(crate) alarms: Alarms,
    /// Whether every replica has caught up with its leader since this process started.
    pub(crate) has_caught_up: watch::Sender<bool>,
    /// Groups whose blobs this process has checked, and tried to repair, at least once.
    pub(crate) checked_blobs: Mutex<BTreeSet<GroupId>>,
}

impl NodeHealth {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            disk: DiskHealth::default(),
            alarms: Alarms::with_gauge(crate::metrics::ALARMS),
            has_caught_up: watch::Sender::new(false),
            checked_blobs: Mutex::default(),
        })
    }

    /// Returns `true` until this node has caught up after startup. Until then its state may be
    /// stale, so it must not permanently reject clients based on that state.
    pub(crate) fn is_catching_up(&self) -> bool {
        !*self.has_caught_up.borrow()
    }

    /// Returns whether the first check and repair of a group's blobs since startup has ended.
    pub(crate) fn has_checked_blobs(&self, group: GroupId) -> bool {
        self.checked_blobs.lock().contains(&group)
    }
}
