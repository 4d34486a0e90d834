//! Change notifications for entities.

use futures_util::{StreamExt, stream::BoxStream};

/// A subscription to an entity's changes, created by [`super::Entities::watch`]. Dropping it
/// unsubscribes.
#[derive(derive_more::Debug)]
#[debug("EntityWatch")]
pub struct EntityWatch(BoxStream<'static, ()>);

impl EntityWatch {
    /// Creates a watch from an endless stream of change notifications.
    pub fn new(changes: BoxStream<'static, ()>) -> Self {
        Self(changes)
    }

    /// Waits until the entity has changed since the previous call returned.
    ///
    /// The first call returns as soon as the subscription is active. The method also returns when
    /// the shard's leader changes, because notifications may have been missed. A caller that reads
    /// the entity after every return therefore sees its latest state.
    ///
    /// This method is cancel safe.
    pub async fn changed(&mut self) {
        if self.0.next().await.is_none() {
            std::future::pending().await
        }
    }
}
