//! Dates in entity code, which must tolerate jumps of the wall clock.
//!
//! See `docs/design/clocks.md#three-kinds-of-time` for the three kinds of time that a transaction
//! can read.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A margin for clock differences, used by [`time_until`]. That function treats a deadline as
/// invalid if the time remaining exceeds the maximum duration by more than this margin. One hour is
/// enough, because the clocks of healthy nodes and shards differ by far less.
const TOLERANCE_MS: u64 = 60 * 60 * 1000;

/// The differences between the three clocks of a shard.
///
/// - *Shard time* never follows a large jump of the wall clock.
/// - The *confirmed date* follows such a jump once the jump is confirmed.
/// - The *wall clock* shows every jump immediately.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockOffsets {
    /// The offset in milliseconds between the shard time and the date that the shard accepts as
    /// correct. It is the sum of the wall clock jumps that have been confirmed.
    pub confirmed_ms: i64,
    /// The size of a jump of the wall clock that has not been confirmed yet, in milliseconds. Zero
    /// if there is no such jump. Adding this value to the shard's confirmed date gives the wall
    /// clock time.
    pub jump_ms: i64,
    /// The part of `jump_ms` that is a stop of the shard, in milliseconds.
    pub downtime_ms: i64,
    /// The sum of all forward jumps and stops, in milliseconds, even if the wall clock has taken
    /// them back. Each may have been real time that the shard time has missed.
    pub skipped_ms: u64,
    /// A further gap that the shard cannot record, because the nodes' clocks disagree.
    pub disputed_ms: u64,
}

impl ClockOffsets {
    /// Returns the date at the shard time `now_ms`, according to whichever clock is furthest ahead.
    pub fn latest_date_ms(self, now_ms: u64) -> u64 {
        let unconfirmed_ms = self.jump_ms.max(self.downtime_ms);
        now_ms.saturating_add_signed(self.confirmed_ms.saturating_add(unconfirmed_ms))
    }
}

/// The time at which data was stored, from [`super::Transaction::creation_time`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreationTime {
    /// The shard time, in milliseconds.
    pub shard_ms: u64,
    /// The date, in milliseconds since the Unix epoch.
    pub date_ms: u64,
    /// The value of [`ClockOffsets::skipped_ms`].
    pub(super) skipped_ms: u64,
}

/// The time at which stored data expires, from [`super::Transaction::deadline`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Deadline {
    /// The shard time of the deadline, in milliseconds.
    pub shard_ms: u64,
}

/// Returns the milliseconds remaining until a stored deadline, or 0 if the deadline has passed.
/// `max_duration` is the longest time ahead for which such a deadline is ever set.
///
/// Also returns 0 if the time remaining is much longer than `max_duration`. Such a deadline was
/// stored while the shard's date was wrongly in the future, before an operator corrected the date.
/// Without this rule, a lease or a rate limit would stay in effect until that future date.
pub fn time_until(deadline_ms: u64, now_ms: u64, max_duration: Duration) -> u64 {
    let remaining_ms = deadline_ms.saturating_sub(now_ms);
    let is_plausible =
        u128::from(remaining_ms) <= max_duration.as_millis() + u128::from(TOLERANCE_MS);
    if is_plausible { remaining_ms } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadline_from_before_clock_reset_is_expired() {
        let minute = Duration::from_secs(60);
        assert_eq!(time_until(1_500, 1_000, minute), 500);
        assert_eq!(time_until(500, 1_000, minute), 0);
        assert_eq!(time_until(1_000 + 2 * TOLERANCE_MS, 1_000, minute), 0);
    }
}
