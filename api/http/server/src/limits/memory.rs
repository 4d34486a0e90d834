//! The memory budget that all clients of a listener share.
//!
//! The budget covers requests that are still being processed and responses that have not been sent.
//! One client address may not hold more memory than it leaves free, so it holds at most 50% of the
//! budget. The clients that use the most memory are therefore rejected first, and a new client can
//! always get 50% of the memory that is still free.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use parking_lot::Mutex;

use crate::{ClientAddr, metrics};

/// Memory reservations are rounded down to a multiple of this size before they are counted. Most
/// requests and frames are smaller, so they never update the shared usage counter. Ignoring such
/// amounts is safe, because the connection itself uses at least as much memory.
const GRANULARITY_BYTES: usize = 8 * 1024;

/// The client's memory budget is exhausted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("client memory budget exhausted")]
pub struct MemoryExhausted;

/// The total memory available to all clients of a listener.
#[derive(Debug)]
pub(crate) struct MemoryPool {
    max_bytes: usize,
    /// Bytes held by all clients. It changes only while `clients` is locked.
    used: AtomicUsize,
    /// Bytes held by each client address. An entry exists for as long as the address holds memory,
    /// which can be longer than its request or connection. Each entry stands for at least
    /// [`GRANULARITY_BYTES`], so `max_bytes` bounds the table.
    clients: Mutex<HashMap<ClientAddr, usize>>,
}

impl MemoryPool {
    pub(crate) fn new(max_bytes: usize) -> Arc<Self> {
        Arc::new(Self { max_bytes, used: AtomicUsize::new(0), clients: Mutex::default() })
    }

    /// Returns the memory budget of `client`. All budgets of one client share one limit.
    pub(crate) fn budget(self: &Arc<Self>, client: ClientAddr) -> MemoryBudget {
        MemoryBudget { pool: Arc::clone(self), client: Some(client) }
    }
}

/// A client's handle to the shared client memory pool.
#[derive(Clone, Debug)]
pub struct MemoryBudget {
    pool: Arc<MemoryPool>,
    /// The client that pays for the reservations. It is `None` only in a standalone budget.
    client: Option<ClientAddr>,
}

impl MemoryBudget {
    /// Creates a budget with its own pool of `max_bytes`, in which each reservation counts as a
    /// separate client.
    pub fn standalone(max_bytes: usize) -> Self {
        Self { pool: MemoryPool::new(max_bytes), client: None }
    }

    /// Returns `true` if clients use more than half of the listener's total memory budget. Callers
    /// should then buffer less data.
    pub fn is_under_pressure(&self) -> bool {
        self.pool.used.load(Relaxed) > self.pool.max_bytes / 2
    }

    /// Creates an empty reservation.
    pub fn reservation(&self) -> MemoryReservation {
        MemoryReservation { budget: self.clone(), bytes: 0 }
    }

    /// Adds `bytes` to a reservation of `reserved` bytes, unless the client would then hold more
    /// memory than remains free.
    fn acquire(&self, reserved: usize, bytes: usize) -> Result<(), MemoryExhausted> {
        let Self { pool, client } = self;
        let mut clients = pool.clients.lock();
        let held = client.map_or(reserved, |client| clients.get(&client).copied().unwrap_or(0));
        let free = pool.max_bytes - pool.used.load(Relaxed);
        if bytes > free || held + bytes > free - bytes {
            return Err(MemoryExhausted);
        }
        if let Some(client) = client {
            clients.insert(*client, held + bytes);
        }
        pool.used.fetch_add(bytes, Relaxed);
        Ok(())
    }

    fn release(&self, bytes: usize) {
        let Self { pool, client } = self;
        let mut clients = pool.clients.lock();
        if let Some(client) = client {
            let held = clients.get_mut(client).expect("the entry exists while memory is held");
            *held -= bytes;
            if *held == 0 {
                clients.remove(client);
            }
        }
        pool.used.fetch_sub(bytes, Relaxed);
    }
}

/// Memory reserved from a [`MemoryBudget`]. It is released on drop.
#[derive(Debug)]
pub struct MemoryReservation {
    budget: MemoryBudget,
    bytes: usize,
}

impl MemoryReservation {
    /// Returns the budget that this reservation draws from.
    pub fn budget(&self) -> &MemoryBudget {
        &self.budget
    }

    /// Resizes the reservation to `bytes`. Shrinking always succeeds.
    ///
    /// # Errors
    /// Returns [`MemoryExhausted`] if the budget has too little memory. The reservation is then
    /// unchanged.
    pub fn try_resize(&mut self, bytes: usize) -> Result<(), MemoryExhausted> {
        let (before, after) = (tracked_bytes(self.bytes), tracked_bytes(bytes));
        if after > before {
            let acquired = self.budget.acquire(before, after - before);
            acquired.inspect_err(|_| metrics::record_memory_rejection())?;
            metrics::record_memory_reserved(after - before);
        } else if after < before {
            self.budget.release(before - after);
            metrics::record_memory_released(before - after);
        }
        self.bytes = bytes;
        Ok(())
    }

    /// Moves the reservation to `budget`.
    ///
    /// # Errors
    /// Returns [`MemoryExhausted`] if `budget` has too little memory. The reservation is then moved
    /// but empty.
    pub(crate) fn try_move_to(&mut self, budget: &MemoryBudget) -> Result<(), MemoryExhausted> {
        let bytes = self.bytes;
        *self = budget.reservation();
        self.try_resize(bytes)
    }

    /// Grows the reservation by `bytes`.
    ///
    /// # Errors
    /// Returns [`MemoryExhausted`] if the budget has too little memory. The reservation is then
    /// unchanged.
    pub fn try_grow(&mut self, bytes: usize) -> Result<(), MemoryExhausted> {
        self.try_resize(self.bytes.saturating_add(bytes))
    }

    /// Shrinks the reservation by `bytes`.
    ///
    /// # Panics
    /// Panics if the reservation is smaller than `bytes`.
    pub fn shrink(&mut self, bytes: usize) {
        let remaining =
            self.bytes.checked_sub(bytes).expect("callers never release more than they reserved");
        self.try_resize(remaining).expect("shrinking a reservation always succeeds");
    }

    /// Returns `true` if this reservation is below 8 KiB and therefore does not count toward the
    /// memory budget.
    pub(crate) fn is_untracked(&self) -> bool {
        tracked_bytes(self.bytes) == 0
    }

    /// Releases all reserved memory.
    pub fn clear(&mut self) {
        self.try_resize(0).expect("shrinking a reservation always succeeds");
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.clear();
    }
}

fn tracked_bytes(bytes: usize) -> usize {
    bytes - bytes % GRANULARITY_BYTES
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use proptest::{collection::vec, prelude::*};

    use super::*;

    const MIB: usize = 1 << 20;

    /// Returns an empty reservation for the client with the given number.
    fn reservation(pool: &Arc<MemoryPool>, client: u8) -> MemoryReservation {
        pool.budget(IpAddr::from([192, 0, 2, client]).into()).reservation()
    }

    #[test]
    fn heavy_users_are_rejected_first_and_leave_room_for_new_client() {
        let pool = MemoryPool::new(64 * MIB);
        let mut hoarders: Vec<_> = (0..99).map(|client| reservation(&pool, client)).collect();
        // Let 99 clients take turns reserving more memory, until the pool rejects all of them.
        while hoarders
            .iter_mut()
            .filter_map(|reservation| reservation.try_grow(GRANULARITY_BYTES).ok())
            .count()
            > 0
        {}
        let largest = hoarders.iter().map(|reservation| reservation.bytes).max().unwrap();
        assert!(hoarders[0].budget().is_under_pressure());
        assert_eq!(hoarders[0].try_grow(GRANULARITY_BYTES), Err(MemoryExhausted));
        assert_eq!(
            reservation(&pool, 99).try_grow(largest / 2),
            Ok(()),
            "a new client should get half as much as the heaviest user"
        );
        drop(hoarders);
        assert!(!reservation(&pool, 0).budget().is_under_pressure());
        assert_eq!(reservation(&pool, 0).try_resize(32 * MIB), Ok(()));
        assert_eq!(reservation(&pool, 0).try_resize(usize::MAX), Err(MemoryExhausted));
    }

    #[test]
    fn single_large_reservation_leaves_as_much_free_as_it_takes() {
        let pool = MemoryPool::new(64 * MIB);
        for bytes in [32 * MIB + GRANULARITY_BYTES, 64 * MIB] {
            assert_eq!(reservation(&pool, 0).try_resize(bytes), Err(MemoryExhausted));
        }
        assert!(pool.clients.lock().is_empty());
    }

    #[test]
    fn connections_of_one_client_share_one_limit() {
        let pool = MemoryPool::new(64 * MIB);
        let hoard = |client| {
            let mut reservations: Vec<_> = (0..1000).map(|_| reservation(&pool, client)).collect();
            for reservation in &mut reservations {
                let _ = reservation.try_resize(MIB / 4);
            }
            reservations
        };
        let first = hoard(0);
        assert_eq!(
            pool.used.load(Relaxed),
            32 * MIB,
            "one client should be able to reserve half of the total memory budget"
        );
        let second = hoard(1);
        assert_eq!(pool.used.load(Relaxed), 48 * MIB);
        assert_eq!(reservation(&pool, 2).try_resize(8 * MIB), Ok(()));
        drop((first, second));
        assert_eq!((pool.clients.lock().len(), pool.used.load(Relaxed)), (0, 0));
    }

    #[test]
    fn moved_reservation_counts_only_toward_its_new_client() {
        let pool = MemoryPool::new(64 * MIB);
        let mut moved = reservation(&pool, 0);
        moved.try_resize(16 * MIB).unwrap();
        assert_eq!(moved.try_move_to(reservation(&pool, 1).budget()), Ok(()));
        assert_eq!(reservation(&pool, 0).try_resize(24 * MIB), Ok(()));
        assert_eq!(reservation(&pool, 1).try_resize(24 * MIB), Err(MemoryExhausted));
    }

    #[test]
    fn reservation_below_granularity_is_not_tracked() {
        let mut reservation = reservation(&MemoryPool::new(0), 0);
        assert_eq!(reservation.try_grow(GRANULARITY_BYTES - 1), Ok(()));
        assert_eq!(reservation.try_grow(1), Err(MemoryExhausted));
        reservation.shrink(GRANULARITY_BYTES - 1);
        assert_eq!(reservation.try_grow(usize::MAX), Err(MemoryExhausted));
    }

    proptest! {
        #[test]
        fn usage_never_exceeds_capacity_and_returns_to_zero(
            resizes in vec((0..8_usize, 0..3 * MIB), 0..200)
        ) {
            let pool = MemoryPool::new(8 * MIB);
            let mut reservations: Vec<_> = (0..8).map(|index| reservation(&pool, index / 2)).collect();
            for (index, bytes) in resizes {
                let before = reservations[index].bytes;
                let expected = if reservations[index].try_resize(bytes).is_ok() { bytes } else { before };
                prop_assert_eq!(reservations[index].bytes, expected);
                let sum: usize = reservations.iter().map(|reservation| tracked_bytes(reservation.bytes)).sum();
                prop_assert_eq!(pool.used.load(Relaxed), sum);
                prop_assert_eq!(pool.clients.lock().values().sum::<usize>(), sum);
                prop_assert!(pool.clients.lock().values().all(|held| *held <= 4 * MIB));
                prop_assert!(sum <= 8 * MIB);
            }
            drop(reservations);
            prop_assert_eq!(pool.used.load(Relaxed), 0);
        }
    }
}
