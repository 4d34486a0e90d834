//! Tells those who show an entity that it changed.

use std::fmt;

use futures_util::{StreamExt, stream::BoxStream};

/// Somebody's eye on an entity: see [`super::Entities::watch`]. Ends when it is dropped.
pub struct EntityWatch(BoxStream<'static, ()>);

impl fmt::Debug for EntityWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Watch")
    }
}

impl EntityWatch {
    /// A watch that is told of changes by `changes`, which never ends.
    pub fn new(changes: BoxStream<'static, ()>) -> Self {
        Self(changes)
    }

    /// Waits until the entity has changed since this last answered. The first time it answers as soon as
    /// changes are told from then on; once more whenever another node leads the entity's shard, since
    /// something may have been missed. So who reads the entity after each answer has seen its last change.
    ///
    /// May be dropped at any time: no change is missed.
    pub async fn changed(&mut self) {
        if self.0.next().await.is_none() {
            std::future::pending().await
        }
    }
}
