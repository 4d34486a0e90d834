//! The table of shard replicas that run on this node.

use std::collections::BTreeMap;

use parking_lot::RwLock;

use super::handle::ShardHandle;
use crate::model::ShardId;

/// Handles to the shard replicas that run on this node.
#[derive(Debug, Default)]
pub struct LocalShards {
    shards: RwLock<BTreeMap<ShardId, ShardHandle>>,
}

impl LocalShards {
    /// Returns the local replica of `shard`, if this node hosts one.
    pub fn get(&self, shard: ShardId) -> Option<ShardHandle> {
        self.shards.read().get(&shard).cloned()
    }

    /// Returns all local shard replicas.
    pub fn all(&self) -> Vec<ShardHandle> {
        self.shards.read().values().cloned().collect()
    }

    /// Registers a local shard replica.
    pub fn insert(&self, shard: ShardHandle) {
        self.shards.write().insert(shard.id(), shard);
    }

    /// Unregisters a local shard replica.
    pub(crate) fn remove(&self, shard: ShardId) {
        self.shards.write().remove(&shard);
    }

    /// Unregisters all replicas during shutdown.
    pub fn clear(&self) {
        self.shards.write().clear();
    }
}
