//! Dates in entity code, which must tolerate jumps of the wall clock.
//!
//! See `docs/adr/0020-clock-jumps.md` for the three kinds of time that a transaction can read.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The margin by which a deadline may be too far away before [`time_until`] ignores it. One hour
/// is far more than the clocks of healthy nodes and shards differ.
const TOLERANCE_MS: u64 = 60 * 60 * 1000;

/// The differences between a shard's time, its confirmed date and the wall clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockOffsets {
    /// The confirmed date minus shard time, in milliseconds.
    pub confirmed_ms: i64,
    /// The wall clock minus the confirmed date, in milliseconds. Zero unless a jump is unconfirmed.
    pub jump_ms: i64,
}

impl ClockOffsets {
    /// Returns whether shard time, the confirmed date and the wall clock are all the same.
    pub fn is_zero(&self) -> bool {
        *self == Self::default()
    }
}

/// Returns the milliseconds until a stored deadline that was set at most `longest` ahead.
///
/// Returns 0 if the deadline has passed, and also if it is implausibly far away. Such a deadline
/// was stored before an operator reset a date that was in the future. Without this rule, a lease or
/// a rate limit would stay in force until the wrong date arrives.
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
