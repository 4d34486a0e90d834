//! Per-entity FIFO write locks on the shard's leader.
//!
//! The locks are advisory: the entity's version check decides whether a change is applied. They
//! avoid wasted work on conflicting changes and prevent starvation.

use std::{
    collections::{BTreeMap, VecDeque, btree_map::Entry},
    time::Duration,
};

use heliograph_cluster_api::entities::ChangeCause;
use parking_lot::Mutex;
use tokio::{sync::oneshot, time::Instant};

use crate::machine::EntityAddress;

/// Maximum time that a write lock is held, in addition to the holder's network delays. A change
/// takes a few milliseconds, and a crashed holder must not block other writers.
const LOCK_TTL: Duration = Duration::from_millis(100);
/// Number of round trips for which a writer may hold a lock: two reads, the change and its commit.
const LOCK_ROUND_TRIPS: u32 = 4;
/// Maximum number of writers that wait for one entity's write lock. Even with this many, the last
/// writer gets the lock within seconds.
const MAX_WAITERS: usize = 256;

/// The write lock of one entity, with the queue of writers that wait for the lock.
#[derive(Debug)]
struct EntityLock {
    holder: ChangeCause,
    expires_at: Instant,
    /// The waiting writers, each with the time for which it may hold the lock.
    waiters: VecDeque<(ChangeCause, Duration, oneshot::Sender<()>)>,
}

impl EntityLock {
    /// Passes the entity's write lock to the next writer that is still waiting. Returns `false` if
    /// no writer is waiting.
    fn grant_next(&mut self) -> bool {
        while let Some((next, ttl, granted)) = self.waiters.pop_front() {
            if granted.send(()).is_ok() {
                (self.holder, self.expires_at) = (next, Instant::now() + ttl);
                return true;
            }
        }
        false
    }
}

/// Advisory write locks that serve the writers of each entity in FIFO order.
#[derive(Debug, Default)]
pub(crate) struct WriteQueue(Mutex<BTreeMap<EntityAddress, EntityLock>>);

impl WriteQueue {
    /// Waits until the change identified by `cause` holds the entity's write lock. Returns `false`
    /// if too many writers are already waiting.
    ///
    /// `round_trip` is the longest round-trip time to the writer or to a replica of the shard.
    pub(crate) async fn acquire(
        &self,
        entity: &EntityAddress,
        cause: ChangeCause,
        round_trip: Duration,
    ) -> bool {
        let ttl = LOCK_TTL + round_trip * LOCK_ROUND_TRIPS;
        let Some(mut granted) = self.acquire_or_enqueue(entity, cause, ttl) else { return true };
        loop {
            let Some(expires_at) = self.check_expiry(entity) else { return true };
            tokio::select! {
                biased; // Accept a granted write lock even if the expiry timer has also fired.
                granted = &mut granted => return granted.is_ok(),
                () = tokio::time::sleep_until(expires_at) => {}
            }
        }
    }

    /// Releases the entity's write lock if the change identified by `cause` holds it.
    pub(crate) fn release(&self, entity: &EntityAddress, cause: ChangeCause) {
        let mut locks = self.0.lock();
        if let Some(lock) = locks.get_mut(entity)
            && lock.holder == cause
            && !lock.grant_next()
        {
            locks.remove(entity);
        }
    }

    /// Removes the expired locks that have no waiting writers. If this is called periodically, the
    /// table holds only the locks of recent requests.
    pub(crate) fn remove_expired(&self, now: Instant) {
        self.0.lock().retain(|_, lock| !lock.waiters.is_empty() || now < lock.expires_at);
    }

    /// Acquires the entity's write lock if it is available, and returns `None`. Otherwise adds the
    /// caller to the queue of waiting writers, and returns a receiver that signals when the caller
    /// gets the lock.
    fn acquire_or_enqueue(
        &self,
        entity: &EntityAddress,
        cause: ChangeCause,
        ttl: Duration,
    ) -> Option<oneshot::Receiver<()>> {
        let now = Instant::now();
        let mut locks = self.0.lock();
        let lock = match locks.entry(entity.clone()) {
            Entry::Vacant(entry) => {
                entry.insert(EntityLock {
                    holder: cause,
                    expires_at: now + ttl,
                    waiters: VecDeque::new(),
                });
                return None;
            }
            Entry::Occupied(entry) => entry.into_mut(),
        };
        if lock.holder == cause || (lock.waiters.is_empty() && lock.expires_at <= now) {
            (lock.holder, lock.expires_at) = (cause, now + ttl);
            return None;
        }
        let (grant, granted) = oneshot::channel();
        if lock.waiters.len() < MAX_WAITERS {
            lock.waiters.push_back((cause, ttl, grant));
        }
        // If the queue of waiting writers is full, `grant` is dropped without being queued. The
        // returned receiver then gets an error, which rejects the writer.
        Some(granted)
    }

    /// If the entity's write lock has expired, passes it to the next waiting writer. Returns the
    /// time at which the current holder's lock expires, or `None` if the lock is free.
    fn check_expiry(&self, entity: &EntityAddress) -> Option<Instant> {
        let mut locks = self.0.lock();
        let lock = locks.get_mut(entity)?;
        if lock.expires_at <= Instant::now() && !lock.grant_next() {
            locks.remove(entity);
            return None;
        }
        Some(lock.expires_at)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use heliograph_cluster_api::entities::{EntityId, EntityKind};

    use super::*;
    use crate::model::Slot;

    fn entity() -> EntityAddress {
        EntityAddress { slot: Slot(1), id: EntityId::new(EntityKind(1), "x").unwrap() }
    }

    #[tokio::test(start_paused = true)]
    async fn lock_is_granted_in_fifo_order() {
        let queue = Arc::new(WriteQueue::default());
        let entity = entity();
        assert!(queue.acquire(&entity, ChangeCause::Message(0), Duration::ZERO).await);
        let order = Arc::new(Mutex::new(Vec::new()));
        let mut waiters = Vec::new();
        for number in 1..5 {
            let (queue, order, entity) = (Arc::clone(&queue), Arc::clone(&order), entity.clone());
            waiters.push(tokio::spawn(async move {
                assert!(queue.acquire(&entity, ChangeCause::Message(number), Duration::ZERO).await);
                order.lock().push(number);
                queue.release(&entity, ChangeCause::Message(number));
            }));
            tokio::task::yield_now().await;
        }
        let started = Instant::now();
        queue.release(&entity, ChangeCause::Message(0));
        for waiter in waiters {
            waiter.await.unwrap();
        }
        assert_eq!(*order.lock(), [1, 2, 3, 4]);
        assert_eq!(started.elapsed(), Duration::ZERO);
        assert!(queue.0.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn unreleased_lock_expires() {
        let queue = WriteQueue::default();
        let started = Instant::now();
        assert!(queue.acquire(&entity(), ChangeCause::Message(0), Duration::ZERO).await);
        assert!(
            queue.acquire(&entity(), ChangeCause::Message(0), Duration::ZERO).await,
            "a writer should be able to acquire a lock that it already holds"
        );
        assert!(queue.acquire(&entity(), ChangeCause::Message(1), Duration::ZERO).await);
        assert!(started.elapsed() >= LOCK_TTL && started.elapsed() < LOCK_TTL * 2);
        // The first writer's lock has expired and passed to the second writer. A late release by
        // the first writer must not release the second writer's lock.
        queue.release(&entity(), ChangeCause::Message(0));
        assert_eq!(queue.0.lock().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn full_queue_rejects_new_waiters() {
        let queue = WriteQueue::default();
        assert!(queue.acquire(&entity(), ChangeCause::Message(0), Duration::ZERO).await);
        let receivers = (1..=MAX_WAITERS as u64).map(|number| {
            queue
                .acquire_or_enqueue(&entity(), ChangeCause::Message(number), LOCK_TTL)
                .expect("the lock should already be held")
        });
        let _waiters: Vec<_> = receivers.collect();
        assert!(!queue.acquire(&entity(), ChangeCause::Message(u64::MAX), Duration::ZERO).await);
    }

    #[tokio::test(start_paused = true)]
    async fn sweep_removes_only_abandoned_locks() {
        let queue = WriteQueue::default();
        for slot in 0..1_000 {
            let entity = EntityAddress { slot: Slot(slot), ..entity() };
            assert!(queue.acquire(&entity, ChangeCause::Message(0), Duration::ZERO).await);
        }
        let _waiter = queue.acquire_or_enqueue(&entity(), ChangeCause::Message(1), LOCK_TTL);
        queue.remove_expired(Instant::now());
        assert_eq!(queue.0.lock().len(), 1_000);
        queue.remove_expired(Instant::now() + LOCK_TTL);
        assert_eq!(Vec::from_iter(queue.0.lock().keys().cloned()), [entity()]);
    }
}
