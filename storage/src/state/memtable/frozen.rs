//! Frozen memtables and the handle used to commit them.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;

use super::Memtable;

/// An immutable memtable and the applied position that it corresponds to.
#[derive(Debug)]
pub(crate) struct FrozenMemtable {
    pub(crate) memtable: Memtable,
    pub(crate) applied: Option<Bytes>,
    /// Whether a [`PendingCheckpoint`] currently exists for this memtable.
    pub(crate) is_claimed: AtomicBool,
}

/// Exclusive handle for committing a frozen memtable, returned by `GroupWriteGuard::freeze`.
///
/// If it is dropped without a commit, the memtable stays readable and the next freeze returns it
/// again.
#[derive(Debug)]
pub struct PendingCheckpoint {
    pub(crate) inner: Arc<FrozenMemtable>,
}

impl PendingCheckpoint {
    /// Claims the memtable for a checkpoint. Returns `None` if it is already claimed.
    pub(crate) fn try_claim(memtable: &Arc<FrozenMemtable>) -> Option<Self> {
        let was_claimed = memtable.is_claimed.swap(true, Ordering::AcqRel);
        (!was_claimed).then(|| Self { inner: memtable.clone() })
    }

    /// Returns the applied position of the frozen memtable.
    pub fn applied(&self) -> Option<Bytes> {
        self.inner.applied.clone()
    }

    /// Returns the number of rows that the checkpoint changes.
    pub fn row_count(&self) -> usize {
        self.inner.memtable.changes().len()
    }
}

impl Drop for PendingCheckpoint {
    fn drop(&mut self) {
        self.inner.is_claimed.store(false, Ordering::Release);
    }
}
