//! Deterministic random numbers for the unit tests and the integration tests.

use std::sync::atomic::{AtomicU64, Ordering};

use rand_xoshiro::{
    SplitMix64,
    rand_core::{Rng as _, SeedableRng as _},
};

/// A seeded generator, which makes a test reproducible.
#[derive(Clone)]
pub(crate) struct TestRng(SplitMix64);

impl TestRng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(SplitMix64::seed_from_u64(seed))
    }

    /// Returns a number in `0..bound`, or 0 if `bound` is 0.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.0.next_u64() % bound.max(1)
    }
}

/// Fills `bytes` differently on each call. Tests use this as the entropy source of a keyring.
pub(crate) fn fill_distinct(bytes: &mut [u8]) {
    static NEXT_SEED: AtomicU64 = AtomicU64::new(0);
    SplitMix64::seed_from_u64(NEXT_SEED.fetch_add(1, Ordering::Relaxed)).fill_bytes(bytes);
}
