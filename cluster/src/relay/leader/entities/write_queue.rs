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

/// Maximum time that a write lock is held. A change takes a few milliseconds, and a crashed holder
/// must not block other writers.
const LOCK_TTL: Duration = Duration::from_millis(100);
/// Maximum number of writers that wait for one entity. A full queue drains within seconds.
const MAX_WAITERS: usize = 256;
/// Number of lock entries (about 1 MB) at which expired locks without waiters are removed.
const MAX_IDLE_LOCKS: usize = 8192;

/// The write lock of one entity and its queue of waiters.
#[derive(Debug)]
struct EntityLock {
    holder: ChangeCause,
    acquired_at: Instant,
    waiters: VecDeque<(ChangeCause, oneshot::Sender<()>)>,
}

impl EntityLock {
    fn new(holder: ChangeCause) -> Self {
        Self { holder, acquired_at: Instant::now(), waiters: VecDeque::new() }
    }

    fn expires_at(&self) -> Instant {
        self.acquired_at + LOCK_TTL
    }

    /// Passes the lock to the next waiter that has not given up. Returns `false` if there is none.
    fn grant_next(&mut self) -> bool {
        while let Some((next, granted)) = self.waiters.pop_front() {
            if granted.send(()).is_ok() {
                (self.holder, self.acquired_at) = (next, Instant::now());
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
    /// Waits until `cause` holds the entity's lock. Returns `false` if the queue of waiters is
    /// full.
    pub(super) async fn acquire(&self, entity: &EntityAddress, cause: ChangeCause) -> bool {
        let Some(mut granted) = self.acquire_or_enqueue(entity, cause) else { return true };
        loop {
            let Some(expires_at) = self.check_expiry(entity) else { return true };
            tokio::select! {
                biased; // Prefer a granted lock over the expiry timer.
                granted = &mut granted => return granted.is_ok(),
                () = tokio::time::sleep_until(expires_at) => {}
            }
        }
    }

    /// Releases the entity's lock if `cause` holds it.
    pub(super) fn release(&self, entity: &EntityAddress, cause: ChangeCause) {
        let mut locks = self.0.lock();
        if let Some(lock) = locks.get_mut(entity)
            && lock.holder == cause
            && !lock.grant_next()
        {
            locks.remove(entity);
        }
    }

    /// Acquires the lock and returns `None` if the lock is available. Otherwise joins the queue and
    /// returns a receiver for the grant.
    fn acquire_or_enqueue(
        &self,
        entity: &EntityAddress,
        cause: ChangeCause,
    ) -> Option<oneshot::Receiver<()>> {
        let now = Instant::now();
        let mut locks = self.0.lock();
        if locks.len() >= MAX_IDLE_LOCKS {
            locks.retain(|_, lock| !lock.waiters.is_empty() || now < lock.expires_at());
        }
        let lock = match locks.entry(entity.clone()) {
            Entry::Vacant(entry) => {
                entry.insert(EntityLock::new(cause));
                return None;
            }
            Entry::Occupied(entry) => entry.into_mut(),
        };
        if lock.holder == cause || (lock.waiters.is_empty() && lock.expires_at() <= now) {
            (lock.holder, lock.acquired_at) = (cause, now);
            return None;
        }
        let (grant, granted) = oneshot::channel();
        if lock.waiters.len() < MAX_WAITERS {
            lock.waiters.push_back((cause, grant));
        }
        // If the queue is full, `grant` is dropped here and the receiver gets an error.
        Some(granted)
    }

    /// Passes an expired lock to the next waiter. Returns when the current hold expires, or `None`
    /// if the lock is free.
    fn check_expiry(&self, entity: &EntityAddress) -> Option<Instant> {
        let mut locks = self.0.lock();
        let lock = locks.get_mut(entity)?;
        if lock.expires_at() <= Instant::now() && !lock.grant_next() {
            locks.remove(entity);
            return None;
        }
        Some(lock.expires_at())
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
        assert!(queue.acquire(&entity, ChangeCause::Message(0)).await);
        let order = Arc::new(Mutex::new(Vec::new()));
        let mut waiters = Vec::new();
        for number in 1..5 {
            let (queue, order, entity) = (Arc::clone(&queue), Arc::clone(&order), entity.clone());
            waiters.push(tokio::spawn(async move {
                assert!(queue.acquire(&entity, ChangeCause::Message(number)).await);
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
        assert!(queue.acquire(&entity(), ChangeCause::Message(0)).await);
        assert!(
            queue.acquire(&entity(), ChangeCause::Message(0)).await,
            "the holder should reacquire its own lock"
        );
        assert!(queue.acquire(&entity(), ChangeCause::Message(1)).await);
        assert!(started.elapsed() >= LOCK_TTL && started.elapsed() < LOCK_TTL * 2);
        // A late release by the previous holder must not release the current holder's lock.
        queue.release(&entity(), ChangeCause::Message(0));
        assert_eq!(queue.0.lock().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn full_queue_rejects_new_waiters() {
        let queue = WriteQueue::default();
        assert!(queue.acquire(&entity(), ChangeCause::Message(0)).await);
        let receivers = (1..=MAX_WAITERS as u64).map(|number| {
            queue
                .acquire_or_enqueue(&entity(), ChangeCause::Message(number))
                .expect("the lock should already be held")
        });
        let _waiters: Vec<_> = receivers.collect();
        assert!(!queue.acquire(&entity(), ChangeCause::Message(u64::MAX)).await);
    }
}
