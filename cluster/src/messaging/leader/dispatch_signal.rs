//! Notifies the task that delivers messages between entities when a shard has such messages
//! waiting.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::model::ShardId;

/// Wakes the task that delivers messages between entities, and records which shards have such
/// messages waiting.
#[derive(Debug, Default)]
pub(crate) struct DispatchSignal {
    shards: Mutex<BTreeSet<ShardId>>,
    notify: Notify,
}

impl DispatchSignal {
    /// Wakes the task that delivers messages between entities, and makes it search this shard for
    /// waiting messages.
    pub(crate) fn wake(&self, shard: ShardId) {
        self.shards.lock().insert(shard);
        self.notify.notify_one();
    }

    /// Returns and clears the set of shards that may have entity messages waiting. A call to `wake`
    /// adds a shard to the set again.
    pub(crate) fn take_shards(&self) -> BTreeSet<ShardId> {
        std::mem::take(&mut *self.shards.lock())
    }

    /// Waits for the next call to [`Self::wake`].
    pub(crate) async fn notified(&self) {
        self.notify.notified().await;
    }
}
