//! Disk health, which determines whether a node may lead groups and accept messages.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use crate::watch;

/// Free space needed to leave the low-space state, as a percentage of the minimum. This hysteresis
/// prevents leaderships from moving back and forth.
const RECOVERY_THRESHOLD_PERCENT: u64 = 110;

/// Free disk space that is required to accept new blobs, as a multiple of the configured minimum
/// free space. As the disk fills, large blobs are therefore rejected long before ordinary messages.
const BLOB_HEADROOM_FACTOR: u64 = 3;

/// Failure, stall and free space status of this node's disk.
#[derive(Debug)]
pub(crate) struct DiskHealth {
    /// The reason for the disk failure, if the disk has failed.
    failed: watch::Sender<Option<Arc<str>>>,
    /// Whether a sync is overdue. Shared with the Raft groups, which pause while it is set.
    stalled: Arc<AtomicBool>,
    is_low_on_space: AtomicBool,
    is_low_on_blob_space: AtomicBool,
    /// Free and total bytes of the disk, or 0 if unknown.
    space: [AtomicU64; 2],
}

impl Default for DiskHealth {
    fn default() -> Self {
        Self {
            failed: watch::Sender::new(None),
            stalled: Arc::default(),
            is_low_on_space: AtomicBool::new(false),
            is_low_on_blob_space: AtomicBool::new(false),
            space: Default::default(),
        }
    }
}

impl DiskHealth {
    /// Returns `true` if the disk has failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.failed.borrow().is_some()
    }

    /// Returns whether the disk is stalled. See [`crate::coordination::disk_watchdog`].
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
        self.is_low_on_space.load(Ordering::Relaxed)
    }

    /// Returns `true` if the node has too little disk space for new blobs.
    pub(crate) fn is_low_on_blob_space(&self) -> bool {
        self.is_low_on_blob_space.load(Ordering::Relaxed)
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

    /// Records the free and total bytes of the disk.
    pub(crate) fn record_space(&self, free: u64, total: u64) {
        self.space[0].store(free, Ordering::Relaxed);
        self.space[1].store(total, Ordering::Relaxed);
    }

    /// Returns the free and total bytes of the disk, or zeros if unknown.
    pub(crate) fn space(&self) -> (u64, u64) {
        let [free, total] = &self.space;
        (free.load(Ordering::Relaxed), total.load(Ordering::Relaxed))
    }

    /// Records whether the disk is low on space, given its `free` bytes. Returns whether the disk
    /// was low on space before this call, and whether it is now.
    pub(crate) fn update_low_space(&self, free: u64, min_free: u64) -> (bool, bool) {
        let was_low = self.is_low_on_space();
        let is_low = is_low_on_space(free, min_free, was_low);
        self.is_low_on_space.store(is_low, Ordering::Relaxed);
        let min_free_for_blobs = min_free.saturating_mul(BLOB_HEADROOM_FACTOR);
        let is_low_for_blobs =
            self::is_low_on_space(free, min_free_for_blobs, self.is_low_on_blob_space());
        self.is_low_on_blob_space.store(is_low_for_blobs, Ordering::Relaxed);
        (was_low, is_low)
    }

    /// Waits until the disk fails and returns the reason.
    pub(crate) async fn wait_for_failure(&self) -> Arc<str> {
        let mut failed = self.failed.subscribe();
        let reason = failed.wait_for(Option::is_some).await;
        reason.ok().and_then(|reason| reason.clone()).unwrap_or_else(|| "unknown".into())
    }
}

fn is_low_on_space(free: u64, min_free: u64, was_low: bool) -> bool {
    match was_low {
        false => free < min_free,
        true => free < min_free / 100 * RECOVERY_THRESHOLD_PERCENT,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_space_threshold_has_hysteresis() {
        const MIN: u64 = 1000;
        assert!(!is_low_on_space(1000, MIN, false));
        assert!(is_low_on_space(999, MIN, false));
        assert!(is_low_on_space(1099, MIN, true));
        assert!(!is_low_on_space(1100, MIN, true));
    }
}
