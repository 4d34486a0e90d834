//! What lies over a group's rows in the store until a checkpoint has written it.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    frozen::{Frozen, FrozenLayer},
    gaps::Gaps,
    keys::Generation,
    layer::Layer,
};

/// What reads and writes see, from top to bottom.
pub(super) struct Layers {
    pub(super) active: Layer,
    pub(super) frozen: Option<Arc<FrozenLayer>>,
    /// Of the store.
    pub(super) gaps: Gaps,
    pub(super) generation: Generation,
    pub(super) applied: Option<Bytes>,
    /// The applied position of the rows in the store.
    pub(super) durable_applied: Option<Bytes>,
    /// A snapshot is being streamed or installed: nothing may be frozen.
    pub(super) held: bool,
}

impl Layers {
    /// Lets go of the frozen layer: the store has its rows, or others in their place.
    pub(super) fn drop_frozen(&mut self) {
        (self.frozen, self.gaps) = (None, Gaps::default());
    }

    /// Moves the active layer to the frozen one, or hands out a frozen layer whose commit was
    /// given up. `None` while one is being committed, or a snapshot is under way.
    pub(super) fn freeze(&mut self) -> Option<Frozen> {
        if self.held {
            return None;
        }
        if let Some(frozen) = &self.frozen {
            return Frozen::claim(frozen);
        }
        let layer = FrozenLayer {
            layer: std::mem::take(&mut self.active),
            applied: self.applied.clone(),
            claimed: false.into(),
        };
        let layer = Arc::new(layer);
        self.frozen = Some(layer.clone());
        Frozen::claim(&layer)
    }
}
