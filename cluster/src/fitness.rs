//! Whether a node's disks let it lead and take messages.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use crate::watch;

/// Once short, a node has enough space again with this many parts in a hundred more than the
/// minimum: else it would hand leaderships to and fro at the edge.
const ENOUGH_PERCENT: u64 = 110;

/// Blobs need so many times the free space that messages need: they are refused long before.
const BLOBS_TIMES: u64 = 3;

/// Whether this node may lead and take messages.
#[derive(Debug)]
pub(crate) struct Fitness {
    /// Why the disk failed.
    failed: watch::Sender<Option<Arc<str>>>,
    /// Whether a sync is overdue. Shared with the Raft groups, which pause while it is set.
    stalled: Arc<AtomicBool>,
    is_short: AtomicBool,
    is_short_for_blobs: AtomicBool,
    /// Bytes that are free, and all that there are; 0 where nobody knows.
    disk: [AtomicU64; 2],
}

impl Default for Fitness {
    fn default() -> Self {
        Self {
            failed: watch::Sender::new(None),
            stalled: Arc::default(),
            is_short: AtomicBool::new(false),
            is_short_for_blobs: AtomicBool::new(false),
            disk: Default::default(),
        }
    }
}

impl Fitness {
    /// Whether this node's disk failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.failed.borrow().is_some()
    }

    /// Returns whether the disk is stalled. See [`crate::disk_watchdog`].
    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled.load(Ordering::SeqCst)
    }

    /// Returns whether the disk has neither failed nor stalled.
    pub(crate) fn disk_works(&self) -> bool {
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
    pub(crate) fn is_short(&self) -> bool {
        self.is_short.load(Ordering::Relaxed)
    }

    /// Whether this node has too little space for new blobs.
    pub(crate) fn is_short_for_blobs(&self) -> bool {
        self.is_short_for_blobs.load(Ordering::Relaxed)
    }

    /// Whether this node should lead nothing.
    pub(crate) fn is_unfit(&self) -> bool {
        !self.disk_works() || self.is_short()
    }

    /// Notes that the disk failed; answers whether that is news. The first reason stays.
    pub(crate) fn note_failure(&self, why: &Arc<str>) -> bool {
        self.failed.send_if_modified(|known| {
            let is_news = known.is_none();
            known.get_or_insert_with(|| Arc::clone(why));
            is_news
        })
    }

    /// Notes how much is free of how much.
    pub(crate) fn note_disk(&self, free: u64, total: u64) {
        self.disk[0].store(free, Ordering::Relaxed);
        self.disk[1].store(total, Ordering::Relaxed);
    }

    /// How much is free of how much; both 0 where nobody knows.
    pub(crate) fn disk(&self) -> (u64, u64) {
        let [free, total] = &self.disk;
        (free.load(Ordering::Relaxed), total.load(Ordering::Relaxed))
    }

    /// Notes the free space; answers whether the node was short before, and is now.
    pub(crate) fn note_free(&self, free: u64, free_min: u64) -> (bool, bool) {
        let was_short = self.is_short();
        let is_short = is_short(free, free_min, was_short);
        self.is_short.store(is_short, Ordering::Relaxed);
        let blobs_min = free_min.saturating_mul(BLOBS_TIMES);
        let is_short_for_blobs = self::is_short(free, blobs_min, self.is_short_for_blobs());
        self.is_short_for_blobs.store(is_short_for_blobs, Ordering::Relaxed);
        (was_short, is_short)
    }

    /// Waits until the disk has failed, and says why.
    pub(crate) async fn failure(&self) -> Arc<str> {
        let mut failed = self.failed.subscribe();
        let why = failed.wait_for(Option::is_some).await;
        why.ok().and_then(|why| why.clone()).unwrap_or_else(|| "unknown".into())
    }
}

fn is_short(free: u64, free_min: u64, was_short: bool) -> bool {
    match was_short {
        false => free < free_min,
        true => free < free_min / 100 * ENOUGH_PERCENT,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_comes_back_later_than_it_went() {
        const MIN: u64 = 1000;
        assert!(!is_short(1000, MIN, false));
        assert!(is_short(999, MIN, false));
        assert!(is_short(1099, MIN, true));
        assert!(!is_short(1100, MIN, true));
    }
}
