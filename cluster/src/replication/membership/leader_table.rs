//! This node's view of which node leads each shard.

use std::collections::BTreeMap;

use heliograph_transport::NodeId;
use parking_lot::RwLock;

use crate::{model::ShardId, runtime::watch};

/// The last known leader of each shard, learned from local replicas, heartbeats and responses.
///
/// Entries are only routing hints. They do not prove that a node holds the leader lease.
#[derive(Debug, Default)]
pub struct LeaderTable {
    leaders: RwLock<BTreeMap<ShardId, (u64, Option<NodeId>)>>,
    changes: watch::Sender<u64>,
}

impl LeaderTable {
    /// Returns the last known leader of `shard` and its term.
    pub fn leader(&self, shard: ShardId) -> Option<(NodeId, u64)> {
        let leaders = self.leaders.read();
        leaders.get(&shard).and_then(|(term, node)| node.map(|node| (node, *term)))
    }

    /// Records that `node` leads `shard` in `term`. Older terms are ignored.
    pub fn update(&self, shard: ShardId, term: u64, node: NodeId) {
        let mut leaders = self.leaders.write();
        let entry = leaders.entry(shard).or_default();
        if entry.0 > term || *entry == (term, Some(node)) {
            return;
        }
        *entry = (term, Some(node));
        drop(leaders);
        self.changes.send_modify(|count| *count += 1);
    }

    /// Clears the leader of `shard` if it is recorded as `node`.
    pub fn invalidate(&self, shard: ShardId, node: NodeId) {
        let mut leaders = self.leaders.write();
        let Some(entry) = leaders.get_mut(&shard) else { return };
        if entry.1 == Some(node) {
            entry.1 = None;
            drop(leaders);
            self.changes.send_modify(|count| *count += 1);
        }
    }

    /// Removes the entry of `shard`, so that a leader with an earlier term can be recorded.
    pub(crate) fn forget(&self, shard: ShardId) {
        self.leaders.write().remove(&shard);
    }

    /// Returns a receiver that is notified whenever a leader is recorded or cleared.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }
}
