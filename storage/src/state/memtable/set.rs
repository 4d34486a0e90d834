//! A group's in-memory state: the changes that no checkpoint has written to the store yet.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;

use super::Memtable;
use crate::state::keys::Generation;

/// The in-memory layers in front of a Raft group's stored rows. A read checks the active memtable,
/// and then the read-only memtable of a pending checkpoint.
pub(crate) struct MemtableSet {
    pub(crate) active: Memtable,
    pub(crate) frozen: Option<Arc<FrozenMemtable>>,
    pub(crate) generation: Generation,
    pub(crate) applied: Option<Bytes>,
    /// Position of the last Raft log entry whose changes have been written to the state store.
    pub(crate) durable_applied: Option<Bytes>,
    /// Whether a snapshot is being written or installed. No new checkpoint can start during that
    /// time.
    pub(crate) is_pinned: bool,
}

impl MemtableSet {
    /// Starts a checkpoint by making the active memtable read-only. Returns `None` while another
    /// checkpoint or a snapshot is in progress.
    ///
    /// If an earlier checkpoint was dropped without a commit, returns that checkpoint again instead
    /// of starting a new one.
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

/// A read-only memtable that is waiting to be written to disk. It also stores the position of the
/// last Raft log entry whose changes it contains.
#[derive(Debug)]
pub(crate) struct FrozenMemtable {
    pub(crate) memtable: Memtable,
    pub(crate) applied: Option<Bytes>,
    /// Whether a caller currently holds the [`PendingCheckpoint`] handle that allows writing this
    /// memtable to disk. Only one such handle may exist at a time.
    pub(crate) is_claimed: AtomicBool,
}

/// Exclusive handle for writing a read-only memtable to disk as a checkpoint.
/// `GroupWriteGuard::freeze` returns it.
///
/// If the handle is dropped without a commit, the memtable stays readable. The next call to
/// `freeze` then returns a handle for the same memtable.
#[derive(Debug)]
pub struct PendingCheckpoint {
    pub(crate) inner: Arc<FrozenMemtable>,
}

impl PendingCheckpoint {
    /// Returns the exclusive handle for writing `memtable` to disk, or `None` if another caller
    /// already holds it.
    pub(crate) fn try_claim(memtable: &Arc<FrozenMemtable>) -> Option<Self> {
        let was_claimed = memtable.is_claimed.swap(true, Ordering::AcqRel);
        (!was_claimed).then(|| Self { inner: memtable.clone() })
    }

    /// Returns the position of the last Raft log entry that this checkpoint includes.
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
