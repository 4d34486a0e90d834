//! Notifies the outbox dispatcher of shards that have pending entity messages.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::model::ShardId;

/// Wakes the outbox dispatcher and records which shards to scan.
#[derive(Debug, Default)]
pub(crate) struct DispatchSignal {
    shards: Mutex<BTreeSet<ShardId>>,
    notify: Notify,
}

impl DispatchSignal {
    /// Schedules a scan of the shard for pending entity messages.
    pub(crate) fn wake(&self, shard: ShardId) {
        self.shards.lock().insert(shard);
        self.notify.notify_one();
    }

    /// Returns the shards to scan, and clears the set.
    pub(crate) fn take_shards(&self) -> BTreeSet<ShardId> {
        std::mem::take(&mut *self.shards.lock())
    }

    /// Waits for the next call to [`Self::wake`].
    pub(crate) async fn notified(&self) {
        self.notify.notified().await;
    }
}
