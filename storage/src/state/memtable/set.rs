//! A group's in-memory state: the changes that no checkpoint has written to the store yet.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;

use super::{Memtable, negative_cache::NegativeCache};
use crate::state::keys::Generation;

/// A group's memtables and negative cache, in the order that reads consult them.
pub(crate) struct MemtableSet {
    pub(crate) active: Memtable,
    pub(crate) frozen: Option<Arc<FrozenMemtable>>,
    /// Key ranges known to be empty in the store.
    pub(crate) negative_cache: NegativeCache,
    pub(crate) generation: Generation,
    pub(crate) applied: Option<Bytes>,
    /// The applied position of the rows in the store.
    pub(crate) durable_applied: Option<Bytes>,
    /// Whether a snapshot is being written or installed, which prevents freezing.
    pub(crate) is_pinned: bool,
}

impl MemtableSet {
    /// Drops the frozen memtable after a commit or snapshot install, and clears the negative cache.
    pub(crate) fn drop_frozen(&mut self) {
        (self.frozen, self.negative_cache) = (None, NegativeCache::default());
    }

    /// Freezes the active memtable, or reclaims a frozen one whose checkpoint was abandoned.
    /// Returns `None` while a checkpoint or snapshot is in progress.
    pub(crate) fn freeze(&mut self) -> Option<PendingCheckpoint> {
        if self.is_pinned {
            return None;
        }
        if let Some(frozen) = &self.frozen {
            return PendingCheckpoint::try_claim(frozen);
        }
        let memtable = FrozenMemtable {
            memtable: std::mem::take(&mut self.active),
            applied: self.applied.clone(),
            is_claimed: false.into(),
        };
        let memtable = Arc::new(memtable);
        self.frozen = Some(memtable.clone());
        PendingCheckpoint::try_claim(&memtable)
    }
}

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
