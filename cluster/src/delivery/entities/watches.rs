//! The entities that somebody on this node watches: for each shard one task, which is told of changes by the
//! shard's leader ([`super::lookouts`]).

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
use heliograph_contracts::entities::{EntityError, Watch};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use crate::{
    delivery::{
        router::{Kind, Router},
        sessions::Sessions,
        wire::{Changes, RelayAnswer, RelayRequest, WatchStep},
    },
    machine::EntityPlace,
    metrics,
    model::ShardId,
};

/// Watches of a node; one more is refused. Twice the connections that a node is sized for, and 50 MB.
const WATCHES_MAX: usize = 100_000;
/// Entities named in one request: 600 KiB at most.
const NAMED_MAX: usize = 4096;
/// How long a leader may take to answer, who answers within [`super::service::WATCH_WAIT`].
const PATIENCE: Duration = Duration::from_secs(10);
/// Before a leader is asked again that could not answer at once.
const PAUSE: Duration = Duration::from_millis(200);

/// What tells one watch of a change. Small: each gateway of radios has one.
#[derive(Debug)]
struct Bell {
    has_rung: AtomicBool,
    waker: AtomicWaker,
}

/// What is watched of one shard.
#[derive(Debug, Default)]
struct Shelf {
    /// By entity, and by the number of the watch.
    watched: BTreeMap<(EntityPlace, u64), Arc<Bell>>,
    /// Of these the leader does not know yet.
    added: BTreeSet<EntityPlace>,
    /// These it may forget.
    removed: BTreeSet<EntityPlace>,
    /// Wakes the shard's task: there are such.
    news: Arc<Notify>,
}

impl Shelf {
    fn bells(&self, entity: &EntityPlace) -> impl Iterator<Item = &Bell> {
        let all = (entity.clone(), 0)..=(entity.clone(), u64::MAX);
        self.watched.range(all).map(|(_, bell)| &**bell)
    }
}

#[derive(Debug, Default)]
struct Shelves {
    /// Counts all watches that there ever were.
    numbers: u64,
    shards: BTreeMap<ShardId, Shelf>,
    watches: usize,
}

/// See the module.
pub(in crate::delivery) struct Watches {
    router: Arc<Router>,
    sessions: Arc<Sessions>,
    shelves: Mutex<Shelves>,
}

impl Watches {
    pub(in crate::delivery) fn new(router: Arc<Router>, sessions: Arc<Sessions>) -> Arc<Self> {
        Arc::new(Self { router, sessions, shelves: Mutex::default() })
    }

    /// Watches an entity until the answer is dropped.
    pub(super) fn watch(
        self: &Arc<Self>,
        shard: ShardId,
        entity: EntityPlace,
    ) -> Result<Watch, EntityError> {
        let mut shelves = self.shelves.lock();
        if shelves.watches >= WATCHES_MAX {
            return Err(EntityError::Overloaded);
        }
        shelves.watches += 1;
        ::metrics::gauge!(metrics::ENTITY_WATCHES).set(shelves.watches as f64);
        shelves.numbers += 1;
        let number = shelves.numbers;
        let is_new = !shelves.shards.contains_key(&shard);
        let shelf = shelves.shards.entry(shard).or_default();
        if shelf.bells(&entity).next().is_none() {
            shelf.removed.remove(&entity);
            shelf.added.insert(entity.clone());
            shelf.news.notify_one();
        }
        // Others have watched it for a while: what it is now counts as news.
        let has_rung = AtomicBool::new(!shelf.added.contains(&entity));
        let bell = Arc::new(Bell { has_rung, waker: AtomicWaker::new() });
        shelf.watched.insert((entity.clone(), number), Arc::clone(&bell));
        drop(shelves);
        if is_new {
            self.sessions.spawn(Arc::clone(self).keep(shard));
        }
        Ok(Watch::new(Eye { watches: Arc::clone(self), shard, entity, number, bell }.boxed()))
    }

    /// Has the shard's leader tell of changes, until nothing of the shard is watched any more.
    async fn keep(self: Arc<Self>, shard: ShardId) {
        let (mut lease, mut is_first, mut heard) = (self.router.random(), true, 0);
        loop {
            let Some((added, removed, news)) = self.next_step(shard) else { return };
            let waits = added.is_empty() && removed.is_empty();
            let step = WatchStep { lease, is_first, heard, added, removed, waits };
            let request = RelayRequest::Watch { shard, step };
            let deadline = Instant::now() + PATIENCE;
            let asked = self.router.ask_shard(shard, Kind::Internal, &request, deadline);
            let answer = tokio::select! {
                biased; // what was told is taken first
                answer = asked => answer.map(|routed| routed.answer),
                // Whoever only waits is asked anew; who was told something answers at once.
                () = news.notified(), if waits => continue,
            };
            let RelayRequest::Watch { step, .. } = request else { return };
            match answer {
                Ok(RelayAnswer::Changed(changes)) => {
                    (is_first, heard) = (false, changes.upto);
                    self.tell(shard, &step, &changes);
                }
                answer => {
                    // Another leader, or one that forgot us.
                    (lease, is_first, heard) = (self.router.random(), true, 0);
                    self.begin_anew(shard);
                    if answer != Ok(RelayAnswer::UnknownLease) {
                        tokio::time::sleep(PAUSE).await;
                    }
                }
            }
        }
    }

    /// What the leader is to be told next; `None` where nothing is watched any more.
    fn next_step(
        &self,
        shard: ShardId,
    ) -> Option<(Vec<EntityPlace>, Vec<EntityPlace>, Arc<Notify>)> {
        let mut shelves = self.shelves.lock();
        let shelf = shelves.shards.get_mut(&shard)?;
        if shelf.watched.is_empty() {
            // The leader's board lapses.
            shelves.shards.remove(&shard);
            return None;
        }
        let added = shelf.added.iter().take(NAMED_MAX).cloned().collect();
        let mut removed = std::mem::take(&mut shelf.removed);
        if let Some(further) = removed.iter().nth(NAMED_MAX).cloned() {
            shelf.removed = removed.split_off(&further);
        }
        Some((added, removed.into_iter().collect(), Arc::clone(&shelf.news)))
    }

    fn tell(&self, shard: ShardId, step: &WatchStep, changes: &Changes) {
        let mut shelves = self.shelves.lock();
        let Some(shelf) = shelves.shards.get_mut(&shard) else { return };
        for entity in &step.added {
            shelf.added.remove(entity);
        }
        for entity in step.added.iter().chain(&changes.entities) {
            for bell in shelf.bells(entity) {
                bell.has_rung.store(true, Ordering::Release);
                bell.waker.wake();
            }
        }
    }

    /// The next leader has to be told everything.
    fn begin_anew(&self, shard: ShardId) {
        let mut shelves = self.shelves.lock();
        let Some(shelf) = shelves.shards.get_mut(&shard) else { return };
        shelf.added = shelf.watched.keys().map(|(entity, _)| entity.clone()).collect();
        shelf.removed.clear();
    }
}

/// One watch.
struct Eye {
    watches: Arc<Watches>,
    shard: ShardId,
    entity: EntityPlace,
    number: u64,
    bell: Arc<Bell>,
}

impl Stream for Eye {
    type Item = ();

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<()>> {
        // First, so that no change slips between the look and the wait.
        self.bell.waker.register(cx.waker());
        let has_rung = self.bell.has_rung.swap(false, Ordering::AcqRel);
        if has_rung { Poll::Ready(Some(())) } else { Poll::Pending }
    }
}

impl Drop for Eye {
    fn drop(&mut self) {
        let mut shelves = self.watches.shelves.lock();
        shelves.watches -= 1;
        ::metrics::gauge!(metrics::ENTITY_WATCHES).set(shelves.watches as f64);
        let Some(shelf) = shelves.shards.get_mut(&self.shard) else { return };
        shelf.watched.remove(&(self.entity.clone(), self.number));
        if shelf.bells(&self.entity).next().is_none() {
            shelf.added.remove(&self.entity);
            shelf.removed.insert(self.entity.clone());
            shelf.news.notify_one();
        }
    }
}
