//! Whether a node's disks let it lead and take messages.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use crate::watch;

/// Once short, a node has enough space again with this many parts in a hundred more than the
/// minimum: else it would hand leaderships to and fro at the edge.
const RECOVERY_THRESHOLD_PERCENT: u64 = 110;

/// Blobs need so many times the free space that messages need: they are refused long before.
const BLOB_HEADROOM_FACTOR: u64 = 3;

/// Whether this node may lead and take messages.
#[derive(Debug)]
pub(crate) struct DiskHealth {
    /// Why the disk failed.
    failed: watch::Sender<Option<Arc<str>>>,
    /// Whether a sync is overdue. Shared with the Raft groups, which pause while it is set.
    stalled: Arc<AtomicBool>,
    is_low_on_space: AtomicBool,
    is_low_on_blob_space: AtomicBool,
    /// Bytes that are free, and all that there are; 0 where nobody knows.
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
    /// Whether this node's disk failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.failed.borrow().is_some()
    }

    /// Returns whether the disk is stalled. See [`crate::node::disk_watchdog`].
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

    /// Whether this node is short of space.
    pub(crate) fn is_low_on_space(&self) -> bool {
        self.is_low_on_space.load(Ordering::Relaxed)
    }

    /// Whether this node has too little space for new blobs.
    pub(crate) fn is_low_on_blob_space(&self) -> bool {
        self.is_low_on_blob_space.load(Ordering::Relaxed)
    }

    /// Whether this node should lead nothing.
    pub(crate) fn is_degraded(&self) -> bool {
        !self.is_operational() || self.is_low_on_space()
    }

    /// Notes that the disk failed; answers whether that is news. The first reason stays.
    pub(crate) fn record_failure(&self, reason: &Arc<str>) -> bool {
        self.failed.send_if_modified(|current| {
            let is_first = current.is_none();
            current.get_or_insert_with(|| Arc::clone(reason));
            is_first
        })
    }

    /// Notes how much is free of how much.
    pub(crate) fn record_space(&self, free: u64, total: u64) {
        self.space[0].store(free, Ordering::Relaxed);
        self.space[1].store(total, Ordering::Relaxed);
    }

    /// How much is free of how much; both 0 where nobody knows.
    pub(crate) fn space(&self) -> (u64, u64) {
        let [free, total] = &self.space;
        (free.load(Ordering::Relaxed), total.load(Ordering::Relaxed))
    }

    /// Notes the free space; answers whether the node was short before, and is now.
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

    /// Waits until the disk has failed, and says why.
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
