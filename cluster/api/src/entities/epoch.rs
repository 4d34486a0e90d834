//! The epoch of a shard, which keeps counters from repeating after the shard has lost changes.

use serde::{Deserialize, Serialize};

/// The amount by which the epoch rises if the clock is not past the current epoch.
///
/// The step must exceed what any counter has advanced in the current epoch. 2^32 is enough for
/// 2 years at 57 increments per second.
const FALLBACK_STEP: u64 = 1 << 32;
/// The latest time that becomes an epoch, in microseconds (the year 2112). With a clock that is far
/// ahead, counters would otherwise exceed 2^53, which JavaScript cannot represent exactly.
const MAX_START_MICROS: u64 = 1 << 52;

/// The period since a shard last resumed from an older state. A restore, a quorum recovery and a
/// salvage each start a new epoch.
///
/// The value is 0 in a new cluster, and otherwise the start of the epoch in microseconds since
/// 1970. Every counter that clients see continues above this value. No counter advances a million
/// times per second, so it skips all numbers from before, including those that the shard has lost.
/// Counting the restores would not be enough, because one backup can be restored twice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Epoch(pub u64);

impl Epoch {
    /// The epoch of a shard that has never lost changes.
    pub const FIRST: Self = Self(0);

    /// Returns the epoch that follows this one at `wall_ms`, in milliseconds since 1970.
    #[must_use]
    pub fn next(self, wall_ms: u64) -> Self {
        let start = wall_ms.saturating_mul(1000).min(MAX_START_MICROS);
        Self(if start > self.0 { start } else { self.0 + FALLBACK_STEP })
    }

    /// Returns the next value of a counter whose stored value is `last`.
    pub fn next_seq(self, last: u64) -> u64 {
        last.max(self.0) + 1
    }

    /// Returns the position from which to read for a client's cursor `after`, in a feed whose
    /// counter has the stored value `last`.
    ///
    /// A cursor above both the counter and the epoch would hide new entries, so the client reads
    /// from the start. Such a cursor can come from an earlier restore with a wrong clock.
    pub fn resume_after(self, after: u64, last: u64) -> u64 {
        if after > last.max(self.0) { 0 } else { after }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    #[test]
    fn second_restore_of_same_state_continues_above_first_restore() {
        let [first, second] = [NOW_MS, NOW_MS + 1000].map(|now_ms| Epoch::FIRST.next(now_ms));
        let last = (0..100_000).fold(7, |last, _| first.next_seq(last));
        assert_eq!(last, first.0 + 100_000);
        assert!(second.next_seq(7) > last);
    }

    #[test]
    fn wrong_clock_still_raises_epoch_within_range_of_javascript() {
        let mut epoch = Epoch::FIRST;
        for wall_ms in [0, NOW_MS, NOW_MS, 1, u64::MAX, u64::MAX, NOW_MS] {
            let next = epoch.next(wall_ms);
            assert!((epoch.0 + FALLBACK_STEP..1 << 53).contains(&next.0), "{wall_ms}");
            epoch = next;
        }
    }
}
