//! What lies over a group's rows in the store until a checkpoint has written it.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    Memtable,
    frozen::{FrozenMemtable, PendingCheckpoint},
    negative_cache::NegativeCache,
};
use crate::state::keys::Generation;

/// What reads and writes see, from top to bottom.
pub(crate) struct MemtableSet {
    pub(crate) active: Memtable,
    pub(crate) frozen: Option<Arc<FrozenMemtable>>,
    /// Of the store.
    pub(crate) negative_cache: NegativeCache,
    pub(crate) generation: Generation,
    pub(crate) applied: Option<Bytes>,
    /// The applied position of the rows in the store.
    pub(crate) durable_applied: Option<Bytes>,
    /// A snapshot is being streamed or installed: nothing may be frozen.
    pub(crate) is_pinned: bool,
}

impl MemtableSet {
    /// Lets go of the frozen layer: the store has its rows, or others in their place.
    pub(crate) fn drop_frozen(&mut self) {
        (self.frozen, self.negative_cache) = (None, NegativeCache::default());
    }

    /// Moves the active layer to the frozen one, or hands out a frozen layer whose commit was
    /// given up. `None` while one is being committed, or a snapshot is under way.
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
