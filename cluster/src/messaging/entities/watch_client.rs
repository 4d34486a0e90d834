//! Client side of entity watches.
//!
//! One task per shard long-polls the shard's leader for changes and wakes this node's watchers. The
//! leader side is in [`WatchEntities`]. When a shard is split, its task hands the watches of
//! the moved entities to the task of the new shard.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{Stream, StreamExt, task::AtomicWaker};
use heliograph_cluster_api::entities::{EntityError, EntityWatch};
use heliograph_tasks::Supervisor;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use super::requests::WatchEntities;
use crate::{
    machine::EntityAddress,
    messaging::{
        leader::watch_registry::{EntityChanges, WatchUpdate},
        routing::ShardRouter,
    },
    model::ShardId,
    telemetry::metrics,
};

/// Maximum number of watches per node: twice the connections that a node is sized for. They take
/// about 50 MB.
const MAX_WATCHES: usize = 100_000;
/// Maximum number of entities that one request to the leader starts or stops watching. Their
/// addresses take at most 600 KiB.
const MAX_ENTITIES_PER_REQUEST: usize = 4096;
/// Timeout for a watch request. Must be longer than the leader's
/// `WATCH_POLL_TIMEOUT`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before a failed watch request is retried.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// Wakes the task that watches an entity when that entity changes. The struct is kept small because
/// there is one for every connected Meshtastic gateway.
#[derive(Debug)]
struct ChangeSignal {
    has_changed: AtomicBool,
    waker: AtomicWaker,
}

/// This node's entity watches on one shard.
#[derive(Debug, Default)]
struct ShardWatches {
    /// The signals that wake each watcher when its entity changes, keyed by entity and watch id.
    watched: BTreeMap<(EntityAddress, u64), Arc<ChangeSignal>>,
    /// Watched entities that are not yet registered with the leader.
    added: BTreeSet<EntityAddress>,
    /// Entities that this node no longer watches. The shard's leader must still be informed of
    /// that.
    removed: BTreeSet<EntityAddress>,
    /// Wakes the task that polls the shard's leader for entity changes, when an entity is inserted
    /// into `added` or `removed`.
    notify: Arc<Notify>,
}

impl ShardWatches {
    fn signals(&self, entity: &EntityAddress) -> impl Iterator<Item = &ChangeSignal> {
        let range = (entity.clone(), 0)..=(entity.clone(), u64::MAX);
        self.watched.range(range).map(|(_, signal)| &**signal)
    }
}

#[derive(Debug, Default)]
struct WatchState {
    /// The id that was given to the most recently created entity watch.
    last_id: u64,
    shards: BTreeMap<ShardId, ShardWatches>,
    count: usize,
}

component! {
    /// Manages this node's entity watches, with one polling task per shard.
    pub(crate) struct WatchClient {
        router: Arc<ShardRouter>,
        tasks: Supervisor,
    } state {
        state: Mutex<WatchState>,
    }
}

impl WatchClient {
    /// Watches an entity until the returned [`EntityWatch`] is dropped.
    pub(super) fn watch(
        self: &Arc<Self>,
        entity: EntityAddress,
    ) -> Result<EntityWatch, EntityError> {
        let mut state = self.state.lock();
        // Read the shard map while holding the lock, so that `follow_splits` misses no watch.
        let topology = self.router.topology().map_err(|_| EntityError::Unavailable)?;
        let shard = topology.shard_of(entity.slot);
        if state.count >= MAX_WATCHES {
            return Err(EntityError::Overloaded);
        }
        state.count += 1;
        ::metrics::gauge!(metrics::ENTITY_WATCHES).set(state.count as f64);
        state.last_id += 1;
        let id = state.last_id;
        let is_new = !state.shards.contains_key(&shard);
        let shard_watches = state.shards.entry(shard).or_default();
        if shard_watches.signals(&entity).next().is_none() {
            shard_watches.removed.remove(&entity);
            shard_watches.added.insert(entity.clone());
            shard_watches.notify.notify_one();
        }
        // A new watcher must be woken once, so that it reads the entity's current state.
        // Registering the entity with the leader normally does that. If the entity is already
        // registered, mark it as changed here instead.
        let has_changed = AtomicBool::new(!shard_watches.added.contains(&entity));
        let signal = Arc::new(ChangeSignal { has_changed, waker: AtomicWaker::new() });
        shard_watches.watched.insert((entity.clone(), id), Arc::clone(&signal));
        drop(state);
        if is_new {
            self.spawn_shard_watch(shard);
        }
        Ok(EntityWatch::new(
            WatchStream { client: Arc::clone(self), shard, entity, id, signal }.boxed(),
        ))
    }

    /// Polls the shard's leader for changes to the entities that this node watches. Returns when
    /// this node no longer watches any entity in the shard.
    async fn run_shard_watch(self: Arc<Self>, shard: ShardId) {
        let (mut lease, mut is_first, mut acked_seq) = (self.router.random(), true, 0);
        let mut shard_count = 0;
        loop {
            if self.follow_splits(shard, &mut shard_count) {
                // Registering again also wakes the watchers of the shard's old indexes.
                (lease, is_first, acked_seq) = (self.router.random(), true, 0);
                self.reset_shard(shard);
            }
            let Some((added, removed, notify)) = self.next_request(shard) else { return };
            let long_poll = added.is_empty() && removed.is_empty();
            let update = WatchUpdate { lease, is_first, acked_seq, added, removed, long_poll };
            let request = WatchEntities { shard, update };
            let response = tokio::select! {
                biased; // If the leader's response has arrived, do not restart the long poll.
                response = self.router.call(&request, Instant::now() + REQUEST_TIMEOUT) => response,
                // Restart the long poll when the set of watched entities changes, so that the
                // leader learns of the change. Requests that are not long polls return immediately
                // and need no restart.
                () = notify.notified(), if long_poll => continue,
            };
            match response {
                Ok(Some(changes)) => {
                    (is_first, acked_seq) = (false, changes.last_seq);
                    self.notify_watchers(shard, &request.update, &changes);
                }
                Ok(None) | Err(_) => {
                    // The shard has a new leader, or the leader has discarded this node's watches.
                    // Register all watched entities again under a new lease id.
                    (lease, is_first, acked_seq) = (self.router.random(), true, 0);
                    self.reset_shard(shard);
                    if response.is_err() {
                        tokio::time::sleep(RETRY_BACKOFF).await;
                    }
                }
            }
        }
    }

    /// If the shard was split since the cluster had `shard_count` shards, moves watches to the new
    /// shards and returns `true`. Updates `shard_count`.
    fn follow_splits(self: &Arc<Self>, shard: ShardId, shard_count: &mut u16) -> bool {
        let mut state = self.state.lock();
        let Ok(topology) = self.router.topology() else { return false };
        if !topology.has_split_since(shard, std::mem::replace(shard_count, topology.shard_count()))
        {
            return false;
        }
        let Some(shard_watches) = state.shards.get_mut(&shard) else { return false };
        let slots = topology.slots(shard);
        let (kept, moved) = std::mem::take(&mut shard_watches.watched)
            .into_iter()
            .partition(|((entity, _), _)| slots.contains(&entity.slot.0));
        shard_watches.watched = kept;
        let mut new_shards = Vec::new();
        for ((entity, id), signal) in moved {
            let owner = topology.shard_of(entity.slot);
            let target = state.shards.entry(owner).or_insert_with(|| {
                new_shards.push(owner);
                ShardWatches::default()
            });
            target.removed.remove(&entity);
            target.added.insert(entity.clone());
            target.watched.insert((entity, id), signal);
            target.notify.notify_one();
        }
        drop(state);
        new_shards.into_iter().for_each(|shard| self.spawn_shard_watch(shard));
        true
    }

    fn spawn_shard_watch(self: &Arc<Self>, shard: ShardId) {
        self.tasks.spawn_critical("entity-watch", Arc::clone(self).run_shard_watch(shard));
    }

    /// Returns the entities that the next request to the shard's leader must start and stop
    /// watching. Returns `None` if this node no longer watches any entity on the shard.
    fn next_request(
        &self,
        shard: ShardId,
    ) -> Option<(Vec<EntityAddress>, Vec<EntityAddress>, Arc<Notify>)> {
        let mut state = self.state.lock();
        let shard_watches = state.shards.get_mut(&shard)?;
        if shard_watches.watched.is_empty() {
            // This node watches nothing on the shard any more. There is no need to inform the
            // leader, because the leader discards the watches when their lease expires.
            state.shards.remove(&shard);
            return None;
        }
        let added = shard_watches.added.iter().take(MAX_ENTITIES_PER_REQUEST).cloned().collect();
        let mut removed = std::mem::take(&mut shard_watches.removed);
        if let Some(first_remaining) = removed.iter().nth(MAX_ENTITIES_PER_REQUEST).cloned() {
            shard_watches.removed = removed.split_off(&first_remaining);
        }
        Some((added, removed.into_iter().collect(), Arc::clone(&shard_watches.notify)))
    }

    fn notify_watchers(&self, shard: ShardId, update: &WatchUpdate, changes: &EntityChanges) {
        let mut state = self.state.lock();
        let Some(shard_watches) = state.shards.get_mut(&shard) else { return };
        for entity in &update.added {
            shard_watches.added.remove(entity);
        }
        for entity in update.added.iter().chain(&changes.entities) {
            for signal in shard_watches.signals(entity) {
                signal.has_changed.store(true, Ordering::Release);
                signal.waker.wake();
            }
        }
    }

    /// Marks all entities that this node watches on the shard as unregistered, so that the next
    /// request registers them with the leader again.
    fn reset_shard(&self, shard: ShardId) {
        let mut state = self.state.lock();
        let Some(shard_watches) = state.shards.get_mut(&shard) else { return };
        shard_watches.added =
            shard_watches.watched.keys().map(|(entity, _)| entity.clone()).collect();
        shard_watches.removed.clear();
    }
}

/// A stream that yields an item when the watched entity changes.
struct WatchStream {
    client: Arc<WatchClient>,
    /// The entity's shard when the watch was created.
    shard: ShardId,
    entity: EntityAddress,
    id: u64,
    signal: Arc<ChangeSignal>,
}

impl Stream for WatchStream {
    type Item = ();

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<()>> {
        // Register the waker before checking, so that no change is missed between the check and the
        // wait.
        self.signal.waker.register(cx.waker());
        let has_changed = self.signal.has_changed.swap(false, Ordering::AcqRel);
        if has_changed { Poll::Ready(Some(())) } else { Poll::Pending }
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        let mut state = self.client.state.lock();
        state.count -= 1;
        ::metrics::gauge!(metrics::ENTITY_WATCHES).set(state.count as f64);
        // A split moves a watch only to a shard with a higher id.
        let key = (self.entity.clone(), self.id);
        let mut candidates = state.shards.range_mut(self.shard..).map(|(_, watches)| watches);
        let Some(shard_watches) = candidates.find(|watches| watches.watched.contains_key(&key))
        else {
            return;
        };
        shard_watches.watched.remove(&key);
        if shard_watches.signals(&self.entity).next().is_none() {
            shard_watches.added.remove(&self.entity);
            shard_watches.removed.insert(self.entity.clone());
            shard_watches.notify.notify_one();
        }
    }
}
