//! The memory budget that all clients of a listener share.
//!
//! The budget covers requests that are still being processed and responses that have not been sent.
//! One client address may not hold more memory than the amount that is still free. The clients that
//! use the most memory are therefore rejected first, and a new client can always get about as much
//! memory as any of those clients.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use crate::metrics;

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
    used: AtomicUsize,
}

impl MemoryPool {
    pub(crate) fn new(max_bytes: usize) -> Arc<Self> {
        Arc::new(Self { max_bytes, used: AtomicUsize::new(0) })
    }

    /// Returns the memory budget for one connection.
    ///
    /// `client_usage` is the counter of the bytes held by all connections of the same client
    /// address. Without this counter, each reservation is checked against the per-client limit on
    /// its own.
    pub(crate) fn budget(self: &Arc<Self>, client_usage: Option<Arc<AtomicUsize>>) -> MemoryBudget {
        MemoryBudget { pool: Arc::clone(self), client_usage }
    }
}

/// A connection's handle to the shared client memory pool.
#[derive(Clone, Debug)]
pub struct MemoryBudget {
    pool: Arc<MemoryPool>,
    /// Bytes held by all connections of the same client address.
    client_usage: Option<Arc<AtomicUsize>>,
}

impl MemoryBudget {
    /// Creates a budget with its own pool of `max_bytes`.
    pub fn standalone(max_bytes: usize) -> Self {
        MemoryPool::new(max_bytes).budget(None)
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
        let MemoryBudget { pool, client_usage } = &self.budget;
        if after > before {
            let added = after - before;
            let client_total = client_usage
                .as_ref()
                .map_or(after, |usage| usage.fetch_add(added, Relaxed) + added);
            let try_take = |used: usize| {
                (client_total <= pool.max_bytes.saturating_sub(used)).then(|| used + added)
            };
            if pool.used.fetch_update(Relaxed, Relaxed, try_take).is_err() {
                if let Some(usage) = client_usage {
                    usage.fetch_sub(added, Relaxed);
                }
                metrics::record_memory_rejection();
                return Err(MemoryExhausted);
            }
            metrics::record_memory_reserved(added);
        } else if after < before {
            let released = before - after;
            if let Some(usage) = client_usage {
                usage.fetch_sub(released, Relaxed);
            }
            pool.used.fetch_sub(released, Relaxed);
            metrics::record_memory_released(released);
        }
        self.bytes = bytes;
        Ok(())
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
    use proptest::{collection::vec, prelude::*};

    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn heavy_users_are_rejected_first_and_leave_equal_share() {
        let pool = MemoryPool::new(64 * MIB);
        let mut hoarders: Vec<MemoryReservation> =
            (0..99).map(|_| pool.budget(None).reservation()).collect();
        // Let 99 clients take turns reserving more memory, until the pool rejects all of them.
        while hoarders
            .iter_mut()
            .filter_map(|reservation| reservation.try_grow(GRANULARITY_BYTES).ok())
            .count()
            > 0
        {}
        let largest = hoarders.iter().map(|reservation| reservation.bytes).max().unwrap();
        assert!(pool.budget(None).is_under_pressure());
        assert_eq!(hoarders[0].try_grow(GRANULARITY_BYTES), Err(MemoryExhausted));
        assert_eq!(
            pool.budget(None).reservation().try_grow(largest - GRANULARITY_BYTES),
            Ok(()),
            "a new client should get an equal share"
        );
        drop(hoarders);
        assert!(!pool.budget(None).is_under_pressure());
        assert_eq!(pool.budget(None).reservation().try_resize(64 * MIB), Ok(()));
        assert_eq!(pool.budget(None).reservation().try_resize(usize::MAX), Err(MemoryExhausted));
    }

    #[test]
    fn connections_of_one_client_share_one_limit() {
        let pool = MemoryPool::new(64 * MIB);
        let client_usage = || Arc::new(AtomicUsize::new(0));
        let hoard = |usage: &Arc<AtomicUsize>| {
            let reservations =
                (0..1000).map(|_| pool.budget(Some(Arc::clone(usage))).reservation());
            let mut reservations: Vec<MemoryReservation> = reservations.collect();
            for reservation in &mut reservations {
                let _ = reservation.try_resize(MIB / 4);
            }
            reservations
        };
        let (one, other) = (client_usage(), client_usage());
        let first = hoard(&one);
        assert_eq!(
            one.load(Relaxed),
            32 * MIB,
            "one client should be able to reserve half of the total memory budget"
        );
        let second = hoard(&other);
        assert_eq!(other.load(Relaxed), 16 * MIB);
        assert_eq!(pool.budget(Some(client_usage())).reservation().try_resize(16 * MIB), Ok(()));
        drop((first, second));
        assert_eq!((one.load(Relaxed), pool.used.load(Relaxed)), (0, 0));
    }

    #[test]
    fn reservation_below_granularity_is_not_tracked() {
        let pool = MemoryPool::new(0);
        let mut reservation = pool.budget(None).reservation();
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
            let mut reservations: Vec<MemoryReservation> = (0..8).map(|_| pool.budget(None).reservation()).collect();
            for (index, bytes) in resizes {
                let before = reservations[index].bytes;
                let expected = if reservations[index].try_resize(bytes).is_ok() { bytes } else { before };
                prop_assert_eq!(reservations[index].bytes, expected);
                let sum: usize = reservations.iter().map(|reservation| tracked_bytes(reservation.bytes)).sum();
                prop_assert_eq!(pool.used.load(Relaxed), sum);
                prop_assert!(sum <= 8 * MIB);
            }
            drop(reservations);
            prop_assert_eq!(pool.used.load(Relaxed), 0);
        }
    }
}
