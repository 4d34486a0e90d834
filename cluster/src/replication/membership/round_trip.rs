//! The round-trip time from which this node derives the delays that depend on distance.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

/// The round-trip time to the most distant live peer. It excludes queuing, so one busy peer does
/// not lengthen any delay.
#[derive(Debug, Default)]
pub(crate) struct LongestRoundTrip {
    micros: AtomicU64,
}

impl LongestRoundTrip {
    pub(crate) fn get(&self) -> Duration {
        Duration::from_micros(self.micros.load(Ordering::Relaxed))
    }

    pub(super) fn set(&self, round_trip: Duration) {
        let micros = u64::try_from(round_trip.as_micros()).unwrap_or(u64::MAX);
        self.micros.store(micros, Ordering::Relaxed);
    }

    /// Returns the number of entries by which a healthy follower can lag only because of its
    /// distance. A busy shard proposes at most about one entry per millisecond.
    pub(crate) fn max_entries_in_flight(&self) -> u64 {
        self.micros.load(Ordering::Relaxed) / 1000
    }
}
