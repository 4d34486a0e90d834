//! The leader's side of entity watches, which notify other nodes when an entity changes.
//!
//! For each shard, the leader records which entities each node watches. The record expires unless
//! the node keeps polling. The leader reports a change until the node acknowledges it, so a lost
//! response is harmless.
//!
//! These records are not replicated. If the leader has no record for a node, the node registers
//! again and treats all of its watched entities as changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use heliograph_transport::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{sync::Notify, time::Instant};

use crate::{Fence, machine::EntityAddress, model::ShardId};

/// Maximum number of changed entities in one watch response (at most 600 KiB).
const MAX_CHANGES_PER_RESPONSE: usize = 4096;
/// The leader discards a node's entity watches if the node does not poll for this long. This is 3
/// times the timeout of a watch request.
const WATCH_LEASE_TTL: Duration = Duration::from_secs(30);

/// A node's changes to its entity watches on one shard.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct WatchUpdate {
    /// A random id for this node's set of entity watches, which the leader keeps only while the
    /// node continues to poll. The node chooses a new id each time it registers all of its watches
    /// again.
    pub(crate) lease: u64,
    /// Whether this is the node's first request with this value of `lease`. The leader rejects an
    /// unknown `lease` unless this flag is set.
    pub(crate) is_first: bool,
    /// Sequence number of the last entity change that the requesting node has received from the
    /// leader.
    pub(crate) acked_seq: u64,
    /// Entities to start watching.
    pub(crate) added: Vec<EntityAddress>,
    /// Entities to stop watching.
    pub(crate) removed: Vec<EntityAddress>,
    /// Whether the leader may delay its response until an entity changes.
    pub(crate) long_poll: bool,
}

/// The watched entities that changed since the node's last acknowledgement.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct EntityChanges {
    /// Sequence number of the last entity change that this response reports.
    pub(crate) last_seq: u64,
    /// Addresses of the changed entities.
    pub(crate) entities: Vec<EntityAddress>,
}

/// The leader's record of the entities on one shard that one node watches for changes.
#[derive(Debug)]
struct Watcher {
    lease: u64,
    term: u64,
    renewed_at: Instant,
    /// Sequence number of the most recent change to any entity that this node watches.
    last_seq: u64,
    /// The entities that the node watches. Each value is the sequence number of the entity's latest
    /// unacknowledged change, or 0 if there is none.
    watched: BTreeMap<EntityAddress, u64>,
    /// The changed entities whose change the watching node has not acknowledged yet, keyed by the
    /// change's sequence number.
    unacked: BTreeMap<u64, EntityAddress>,
    notify: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Watchers {
    watchers: BTreeMap<(ShardId, NodeId), Watcher>,
    /// Index from each watched entity to the nodes that watch it.
    by_entity: BTreeSet<(EntityAddress, ShardId, NodeId)>,
}

/// Records which nodes watch the entities of the shards that this node leads.
#[derive(Debug, Default)]
pub(crate) struct WatchRegistry(Mutex<Watchers>);

impl WatchRegistry {
    /// Updates the set of entities that a node watches. Returns the `Notify` that signals changes
    /// to those entities.
    ///
    /// If the request's lease id is unknown and `is_first` is set, creates the lease. If the id is
    /// unknown and `is_first` is not set, returns `None`.
    pub(crate) fn update(
        &self,
        node: NodeId,
        fence: Fence,
        request: &WatchUpdate,
        now: Instant,
    ) -> Option<Arc<Notify>> {
        let mut watchers = self.0.lock();
        let key = (fence.shard, node);
        let existing = watchers.watchers.get(&key);
        if existing
            .is_none_or(|watcher| (watcher.lease, watcher.term) != (request.lease, fence.term))
        {
            watchers.remove(key);
            if !request.is_first {
                return None;
            }
            let watcher = Watcher {
                lease: request.lease,
                term: fence.term,
                renewed_at: now,
                last_seq: 0,
                watched: BTreeMap::new(),
                unacked: BTreeMap::new(),
                notify: Arc::default(),
            };
            watchers.watchers.insert(key, watcher);
        }
        let Watchers { watchers, by_entity } = &mut *watchers;
        let watcher = watchers.get_mut(&key)?;
        watcher.renewed_at = now;
        // End the node's previous long poll. The node has abandoned it, but it still uses one of the
        // calls that the node may have in flight.
        watcher.notify.notify_waiters();
        let unacked = watcher.unacked.split_off(&(request.acked_seq + 1));
        for entity in std::mem::replace(&mut watcher.unacked, unacked).into_values() {
            watcher.watched.insert(entity, 0);
        }
        for entity in &request.removed {
            if let Some(seq) = watcher.watched.remove(entity) {
                watcher.unacked.remove(&seq);
            }
            by_entity.remove(&(entity.clone(), fence.shard, node));
        }
        for entity in &request.added {
            watcher.watched.entry(entity.clone()).or_insert(0);
            by_entity.insert((entity.clone(), fence.shard, node));
        }
        Some(Arc::clone(&watcher.notify))
    }

    /// Returns the entity changes that a watching node has not acknowledged yet. Returns `None` if
    /// the leader has discarded the node's watches.
    pub(crate) fn unacked(
        &self,
        node: NodeId,
        shard: ShardId,
        lease: u64,
    ) -> Option<EntityChanges> {
        let watchers = self.0.lock();
        let watcher =
            watchers.watchers.get(&(shard, node)).filter(|watcher| watcher.lease == lease)?;
        let unacked = watcher.unacked.iter().take(MAX_CHANGES_PER_RESPONSE);
        let last_seq = unacked.clone().next_back().map_or(watcher.last_seq, |(seq, _)| *seq);
        Some(EntityChanges {
            last_seq,
            entities: unacked.map(|(_, entity)| entity.clone()).collect(),
        })
    }

    /// Records a change to an entity and wakes the long polls that watch the entity.
    pub(crate) fn on_entity_changed(&self, entity: &EntityAddress) {
        let mut watchers = self.0.lock();
        let Watchers { watchers, by_entity } = &mut *watchers;
        if by_entity.is_empty() {
            return;
        }
        let first = (entity.clone(), ShardId(0), NodeId(0));
        let subscribers = by_entity.range(first..).take_while(|(watched, ..)| watched == entity);
        for (_, shard, node) in subscribers {
            let Some(watcher) = watchers.get_mut(&(*shard, *node)) else { continue };
            watcher.last_seq += 1;
            let previous_seq = watcher.watched.insert(entity.clone(), watcher.last_seq);
            watcher.unacked.remove(&previous_seq.unwrap_or(0));
            watcher.unacked.insert(watcher.last_seq, entity.clone());
            watcher.notify.notify_waiters();
        }
    }

    /// Removes the entity watches on a shard. If `fence` is given, keeps the watches that were
    /// registered in the Raft term of `fence`.
    pub(crate) fn remove_shard(&self, shard: ShardId, fence: Option<Fence>) {
        let term = fence.map(|fence| fence.term);
        self.0.lock().remove_where(|(watcher_shard, _), watcher| {
            *watcher_shard == shard && Some(watcher.term) != term
        });
    }

    /// Removes the entity watches of nodes that have not polled within `WATCH_LEASE_TTL`.
    pub(crate) fn remove_expired(&self, now: Instant) {
        self.0.lock().remove_where(|_, watcher| {
            now.saturating_duration_since(watcher.renewed_at) > WATCH_LEASE_TTL
        });
    }
}

impl Watchers {
    fn remove_where(&mut self, predicate: impl Fn(&(ShardId, NodeId), &Watcher) -> bool) {
        let matching = self.watchers.iter().filter(|(key, watcher)| predicate(key, watcher));
        let matching: Vec<_> = matching.map(|(key, _)| *key).collect();
        matching.into_iter().for_each(|key| self.remove(key));
    }

    fn remove(&mut self, key: (ShardId, NodeId)) {
        let Some(watcher) = self.watchers.remove(&key) else { return };
        for entity in watcher.watched.into_keys() {
            self.by_entity.remove(&(entity, key.0, key.1));
        }
        // Wake the node's waiting long polls, so that they detect that its entity watches were
        // removed.
        watcher.notify.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::entities::{EntityId, EntityKind};

    use super::*;
    use crate::model::Slot;

    const FENCE: Fence = Fence { shard: ShardId(1), term: 1 };
    const NODE: NodeId = NodeId(2);

    fn entity(key: &str) -> EntityAddress {
        EntityAddress { slot: Slot(1), id: EntityId::new(EntityKind(1), key).unwrap() }
    }

    fn request(is_first: bool, acked_seq: u64, added: &[&str], removed: &[&str]) -> WatchUpdate {
        let to_entities = |keys: &[&str]| keys.iter().map(|key| entity(key)).collect();
        let (added, removed) = (to_entities(added), to_entities(removed));
        WatchUpdate { lease: 7, is_first, acked_seq, added, removed, long_poll: false }
    }

    /// Returns the sequence number of the last entity change, and the keys of the entities whose
    /// change is not acknowledged yet.
    fn unacked(registry: &WatchRegistry) -> Option<(u64, Vec<String>)> {
        let changes = registry.unacked(NODE, FENCE.shard, 7)?;
        let keys = changes.entities.iter().map(|entity| entity.id.key.as_str().to_owned());
        Some((changes.last_seq, keys.collect()))
    }

    #[tokio::test(start_paused = true)]
    async fn newer_request_ends_the_abandoned_long_poll() {
        let (registry, now) = (WatchRegistry::default(), Instant::now());
        let notify = registry.update(NODE, FENCE, &request(true, 0, &["a"], &[]), now).unwrap();
        let abandoned = notify.notified();
        registry.update(NODE, FENCE, &request(false, 0, &["b"], &[]), now);
        tokio::time::timeout(Duration::from_secs(1), abandoned).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn change_is_reported_until_acked() {
        let (registry, now) = (WatchRegistry::default(), Instant::now());
        assert!(registry.update(NODE, FENCE, &request(false, 0, &["a"], &[]), now).is_none());
        registry.update(NODE, FENCE, &request(true, 0, &["a", "b"], &[]), now).unwrap();
        assert_eq!(unacked(&registry), Some((0, vec![])));
        for key in ["a", "b", "c", "a"] {
            registry.on_entity_changed(&entity(key));
        }
        let expected = Some((3, vec!["b".to_owned(), "a".into()]));
        assert_eq!(unacked(&registry), expected);
        assert_eq!(
            unacked(&registry),
            expected,
            "entity changes should be reported again until the node acknowledges them"
        );
        registry.update(NODE, FENCE, &request(false, 2, &[], &[]), now).unwrap();
        assert_eq!(unacked(&registry), Some((3, vec!["a".into()])));
        registry.update(NODE, FENCE, &request(false, 3, &[], &["a"]), now).unwrap();
        registry.on_entity_changed(&entity("a"));
        assert_eq!(unacked(&registry), Some((3, vec![])));
    }

    #[tokio::test(start_paused = true)]
    async fn watcher_is_removed_on_lease_expiry_or_leader_change() {
        let (registry, now) = (WatchRegistry::default(), Instant::now());
        let register =
            || registry.update(NODE, FENCE, &request(true, 0, &["a"], &[]), now).unwrap();
        register();
        registry.remove_expired(now + WATCH_LEASE_TTL);
        registry.remove_shard(FENCE.shard, Some(FENCE));
        assert!(unacked(&registry).is_some());
        registry.remove_expired(now + WATCH_LEASE_TTL + Duration::from_millis(1));
        assert_eq!(unacked(&registry), None);
        register();
        registry.remove_shard(FENCE.shard, None);
        assert_eq!(unacked(&registry), None);
        register();
        let next_term = Fence { term: 2, ..FENCE };
        assert!(registry.update(NODE, next_term, &request(false, 0, &[], &[]), now).is_none());
        let watchers = registry.0.lock();
        assert!(watchers.watchers.is_empty() && watchers.by_entity.is_empty());
    }
}
