//! The memory that the clients of a port share: what they sent and is not done with, and what they
//! are sent and have not taken.
//!
//! No source may hold more than is still free. So whoever holds much is refused first, and however many
//! hold on to what they can, there is as much left for the next one as each of them has.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use crate::metrics;

/// What is counted is a multiple of this. Less costs no more than its connection does, and most
/// requests and frames are less: they touch nothing that is shared.
const GRANULARITY_BYTES: usize = 8 * 1024;

/// There is no memory left for this client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the memory for clients is used up")]
pub struct MemoryExhausted;

/// What there is for all clients of a port.
#[derive(Debug)]
pub(crate) struct MemoryPool {
    max_bytes: usize,
    used: AtomicUsize,
}

impl MemoryPool {
    pub(crate) fn new(max_bytes: usize) -> Arc<Self> {
        Arc::new(Self { max_bytes, used: AtomicUsize::new(0) })
    }

    /// What a connection may have of it: with all others of its source, if it has one. Without, it counts
    /// alone.
    pub(crate) fn budget(self: &Arc<Self>, client_usage: Option<Arc<AtomicUsize>>) -> MemoryBudget {
        MemoryBudget { pool: Arc::clone(self), client_usage }
    }
}

/// What a connection may have of the memory for clients.
#[derive(Clone, Debug)]
pub struct MemoryBudget {
    pool: Arc<MemoryPool>,
    /// What all connections of the source hold.
    client_usage: Option<Arc<AtomicUsize>>,
}

impl MemoryBudget {
    /// That of a connection that shares `max_bytes` with nobody.
    pub fn standalone(max_bytes: usize) -> Self {
        MemoryPool::new(max_bytes).budget(None)
    }

    /// Whether more than half of all memory is used: time for everybody to hold back.
    pub fn is_under_pressure(&self) -> bool {
        self.pool.used.load(Relaxed) > self.pool.max_bytes / 2
    }

    /// A hold on nothing yet.
    pub fn reservation(&self) -> MemoryReservation {
        MemoryReservation { budget: self.clone(), bytes: 0 }
    }
}

/// What one part of a connection holds, given back when this is dropped.
#[derive(Debug)]
pub struct MemoryReservation {
    budget: MemoryBudget,
    bytes: usize,
}

impl MemoryReservation {
    /// What it is a part of.
    pub fn budget(&self) -> &MemoryBudget {
        &self.budget
    }

    /// Holds so many bytes from now on. A refusal leaves everything as it was; less than before is
    /// never refused.
    ///
    /// # Errors
    /// When there is no memory for it.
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

    /// Holds so many bytes more.
    ///
    /// # Errors
    /// As [`MemoryReservation::try_resize`].
    pub fn try_grow(&mut self, bytes: usize) -> Result<(), MemoryExhausted> {
        self.try_resize(self.bytes.saturating_add(bytes))
    }

    /// Holds so many bytes less.
    ///
    /// # Panics
    /// When it does not hold as many.
    pub fn shrink(&mut self, bytes: usize) {
        let remaining = self.bytes.checked_sub(bytes).expect("nobody returns more than was taken");
        self.try_resize(remaining).expect("less is never refused");
    }

    /// Whether it is too little to be counted.
    pub(crate) fn is_untracked(&self) -> bool {
        tracked_bytes(self.bytes) == 0
    }

    /// Holds nothing any more.
    pub fn clear(&mut self) {
        self.try_resize(0).expect("less is never refused");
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
        // Each takes what it can get, in turns.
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
            "a newcomer gets its share"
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
        assert_eq!(one.load(Relaxed), 32 * MIB, "half of it");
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
