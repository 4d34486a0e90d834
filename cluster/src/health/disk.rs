//! Disk health, which determines whether a node may lead groups and accept messages.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use crate::{health::disk_space::DiskSpace, runtime::watch};

/// Failure, stall and free space status of this node's disk.
#[derive(Debug, Default)]
pub(crate) struct DiskHealth {
    /// The reason for the disk failure, if the disk has failed.
    failed: watch::Sender<Option<Arc<str>>>,
    /// Whether a sync is overdue. Shared with the Raft groups, which pause while it is set.
    stalled: Arc<AtomicBool>,
    /// Decides which writes fit. Shared with the Raft groups.
    pub(crate) space: Arc<DiskSpace>,
}

impl DiskHealth {
    /// Returns `true` if the disk has failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.failed.borrow().is_some()
    }

    /// Returns whether the disk is stalled. See [`crate::control::coordination::disk_watchdog`].
    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled.load(Ordering::SeqCst)
    }

    /// Returns whether the disk has neither failed nor stalled.
    pub(crate) fn is_operational(&self) -> bool {
        !self.has_failed() && !self.is_stalled()
    }

    /// Records the start or the end of a disk stall.
    pub(crate) fn set_stalled(&self, is_stalled: bool) {
        self.stalled.store(is_stalled, Ordering::SeqCst);
    }

    /// Returns the flag behind [`Self::is_stalled`].
    pub(crate) fn stall_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.stalled)
    }

    /// Returns `true` if the node is low on disk space.
    pub(crate) fn is_low_on_space(&self) -> bool {
        self.space.is_low()
    }

    /// Returns `true` if the disk is failed, stalled or low on space, so the node should not lead.
    pub(crate) fn is_degraded(&self) -> bool {
        !self.is_operational() || self.is_low_on_space()
    }

    /// Records a disk failure and returns `true` if it is the first. Only the first reason is kept.
    pub(crate) fn record_failure(&self, reason: &Arc<str>) -> bool {
        self.failed.send_if_modified(|current| {
            let is_first = current.is_none();
            current.get_or_insert_with(|| Arc::clone(reason));
            is_first
        })
    }

    /// Waits until the disk fails and returns the reason.
    pub(crate) async fn wait_for_failure(&self) -> Arc<str> {
        let mut failed = self.failed.subscribe();
        let reason = failed.wait_for(Option::is_some).await;
        reason.ok().and_then(|reason| reason.clone()).unwrap_or_else(|| "unknown".into())
    }
}
