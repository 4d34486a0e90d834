//! The right to commit a frozen layer.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;

use super::Memtable;

/// A layer that takes no more changes, with the applied position it belongs to.
#[derive(Debug)]
pub(crate) struct FrozenMemtable {
    pub(crate) memtable: Memtable,
    pub(crate) applied: Option<Bytes>,
    /// Whether a [`PendingCheckpoint`] for this layer is out.
    pub(crate) is_claimed: AtomicBool,
}

/// The right to commit a frozen layer, from `GroupWriteGuard::freeze`. Dropped without a commit, the
/// layer stays readable and the next freeze hands it out again.
#[derive(Debug)]
pub struct PendingCheckpoint {
    pub(crate) inner: Arc<FrozenMemtable>,
}

impl PendingCheckpoint {
    /// Claims the layer, unless it is claimed.
    pub(crate) fn try_claim(memtable: &Arc<FrozenMemtable>) -> Option<Self> {
        let was_claimed = memtable.is_claimed.swap(true, Ordering::AcqRel);
        (!was_claimed).then(|| Self { inner: memtable.clone() })
    }

    /// The applied position the layer belongs to.
    pub fn applied(&self) -> Option<Bytes> {
        self.inner.applied.clone()
    }

    /// How many rows it changes.
    pub fn row_count(&self) -> usize {
        self.inner.memtable.changes().len()
    }
}

impl Drop for PendingCheckpoint {
    fn drop(&mut self) {
        self.inner.is_claimed.store(false, Ordering::Release);
    }
}
