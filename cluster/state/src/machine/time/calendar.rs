//! The mapping from shard time to dates.
//!
//! Shard time measures retention, so it never follows a large jump of the wall clock (see
//! [`crate::machine::ShardClock`]). The calendar records those jumps instead. It is replicated, and
//! changes only through a [`ClockCommand`]. `docs/adr/0020-clock-jumps.md` explains the design.

use std::sync::Arc;

use heliograph_cluster_api::{admin::ClockAction, entities::ClockOffsets};
use serde::{Deserialize, Serialize};

use super::clock::{JUMP_THRESHOLD_MS, LARGE_JUMP_THRESHOLD_MS};
use crate::model::Message;

/// Maximum number of confirmed jumps and resets kept in the calendar. Each outage of more than 1
/// hour adds one. Dropping the oldest only shifts the dates shown for older data.
const MAX_PERIODS: usize = 64;

/// The leader's report of the nodes' wall clock. Requires `Feature::ClockJumps`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockCommand {
    /// The wall clock, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// The action that adopts `wall_ms` as the shard's date. `None` only records the difference.
    pub action: Option<ClockAction>,
}

/// A difference between the wall clock and the confirmed date.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Jump {
    /// The shard time at which the jump was first seen.
    since_ms: u64,
    /// The wall clock minus the confirmed date, in milliseconds.
    skew_ms: i64,
    /// The shard time since which the jump has had about the size `stable_skew_ms`.
    stable_since_ms: u64,
    stable_skew_ms: i64,
}

/// The period of time that a confirmed clock jump skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SkippedTime {
    /// Shard time of the jump. Only data written before this time is aged by the jump.
    pub(crate) written_before_ms: u64,
    /// Data written before the jump has expired if its deadline is at or before this shard time.
    pub(crate) expired_until_ms: u64,
}

/// The mapping from one shard's time to dates. The default maps every time to itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Calendar {
    /// Ascending pairs of a shard time and the offset (date minus shard time) that applies from
    /// that time on.
    periods: Vec<(u64, i64)>,
    /// The current clock jump, if it has been neither confirmed nor reverted.
    jump: Option<Jump>,
    /// Size of the last reset in milliseconds. Cleared when a forward jump reverts that reset.
    last_reset_ms: u64,
}

impl Calendar {
    /// Returns the current offsets between shard time and the wall clock.
    pub fn offsets(&self) -> ClockOffsets {
        ClockOffsets {
            confirmed_ms: self.periods.last().map_or(0, |(_, offset_ms)| *offset_ms),
            jump_ms: self.jump.map_or(0, |jump| jump.skew_ms),
        }
    }

    /// Returns the date to show for something that happened at shard time `time_ms`.
    pub fn to_date_ms(&self, time_ms: u64) -> u64 {
        let period = self.periods.iter().rev().find(|(from_ms, _)| *from_ms <= time_ms);
        let jump = self.jump.filter(|jump| jump.since_ms <= time_ms);
        time_ms
            .saturating_add_signed(period.map_or(0, |(_, offset_ms)| *offset_ms))
            .saturating_add_signed(jump.map_or(0, |jump| jump.skew_ms))
    }

    /// Converts the acceptance times of messages to dates, for delivery to a client.
    pub fn convert_message_dates(&self, messages: &mut [Arc<Message>]) {
        for message in messages {
            let date_ms = self.to_date_ms(message.accepted_ms);
            if date_ms != message.accepted_ms {
                Arc::make_mut(message).accepted_ms = date_ms;
            }
        }
    }

    /// Returns the shard time that corresponds to a recent reading of the wall clock.
    pub fn to_shard_time_ms(&self, wall_ms: u64) -> u64 {
        let ClockOffsets { confirmed_ms, jump_ms } = self.offsets();
        wall_ms.saturating_sub_signed(confirmed_ms.saturating_add(jump_ms))
    }

    /// Returns how far the wall clock is ahead of the confirmed date at shard time `time_ms`.
    pub fn skew_ms(&self, time_ms: u64, wall_ms: u64) -> i64 {
        let date_ms = time_ms.saturating_add_signed(self.offsets().confirmed_ms);
        let to_signed = |ms| i64::try_from(ms).unwrap_or(i64::MAX);
        to_signed(wall_ms) - to_signed(date_ms)
    }

    /// Returns `true` if the calendar already reflects this reading of the wall clock.
    pub fn has_recorded(&self, time_ms: u64, wall_ms: u64) -> bool {
        let skew_ms = self.skew_ms(time_ms, wall_ms);
        match self.jump {
            Some(jump) if skew_ms.unsigned_abs() >= JUMP_THRESHOLD_MS => {
                skew_ms.abs_diff(jump.skew_ms) < JUMP_THRESHOLD_MS
            }
            Some(_) => false,
            None => skew_ms.unsigned_abs() < JUMP_THRESHOLD_MS,
        }
    }

    /// Returns `true` if a forward jump has kept about the same size for `duration_ms` of shard
    /// time.
    pub fn is_jump_stable(&self, time_ms: u64, duration_ms: u64) -> bool {
        self.jump.is_some_and(|jump| {
            jump.skew_ms > 0 && time_ms.saturating_sub(jump.stable_since_ms) >= duration_ms
        })
    }

    /// Records the difference between the wall clock and the confirmed date.
    pub(crate) fn observe(&mut self, time_ms: u64, wall_ms: u64) {
        let skew_ms = self.skew_ms(time_ms, wall_ms);
        let new_jump =
            Jump { since_ms: time_ms, skew_ms, stable_since_ms: time_ms, stable_skew_ms: skew_ms };
        self.jump = match self.jump.filter(|jump| jump.skew_ms.signum() == skew_ms.signum()) {
            _ if skew_ms.unsigned_abs() < JUMP_THRESHOLD_MS => None,
            Some(jump) if skew_ms.abs_diff(jump.stable_skew_ms) < LARGE_JUMP_THRESHOLD_MS => {
                Some(Jump { skew_ms, ..jump })
            }
            // The clocks jumped again, so restart the period for which the jump must be stable.
            Some(jump) => Some(Jump { since_ms: jump.since_ms, ..new_jump }),
            None => Some(new_jump),
        };
    }

    /// Confirms the current forward jump and returns the time that it skipped. Returns `None` if
    /// there is no forward jump.
    pub(crate) fn confirm(&mut self, time_ms: u64) -> Option<SkippedTime> {
        let jump = self.jump.take_if(|jump| jump.skew_ms > 0)?;
        self.start_period(jump.since_ms, self.offsets().confirmed_ms.saturating_add(jump.skew_ms));
        let mut skipped_ms = jump.skew_ms.unsigned_abs();
        // If the date was reset to a wrong clock, correcting that clock does not age any data.
        if skipped_ms + LARGE_JUMP_THRESHOLD_MS >= self.last_reset_ms {
            skipped_ms = skipped_ms.saturating_sub(std::mem::take(&mut self.last_reset_ms));
        }
        let expired_until_ms = time_ms.saturating_add(skipped_ms);
        Some(SkippedTime { written_before_ms: jump.since_ms, expired_until_ms })
    }

    /// Adopts the current backward jump. Returns `false` if there is no backward jump.
    ///
    /// Data that is dated after `wall_ms` moves back by the size of the jump. Older data keeps its
    /// date, because it may predate the clock error.
    pub(crate) fn reset(&mut self, wall_ms: u64) -> bool {
        let Some(jump) = self.jump.take_if(|jump| jump.skew_ms < 0) else { return false };
        let starts = std::iter::once((0, 0)).chain(self.periods.iter().copied());
        let ends = self.periods.iter().map(|(from_ms, _)| *from_ms).chain([u64::MAX]);
        let first_in_future = starts.zip(ends).find_map(|((from_ms, offset_ms), end_ms)| {
            Some(wall_ms.saturating_sub_signed(offset_ms).max(from_ms))
                .filter(|at_ms| *at_ms < end_ms)
        });
        let from_ms = first_in_future.map_or(jump.since_ms, |at_ms| at_ms.min(jump.since_ms));
        self.start_period(from_ms, self.offsets().confirmed_ms.saturating_add(jump.skew_ms));
        self.last_reset_ms = jump.skew_ms.unsigned_abs();
        true
    }

    fn start_period(&mut self, from_ms: u64, offset_ms: i64) {
        self.periods.retain(|(earlier_ms, _)| *earlier_ms < from_ms);
        self.periods.push((from_ms, offset_ms));
        if self.periods.len() > MAX_PERIODS {
            self.periods.remove(0);
            self.periods[0].0 = 0;
        }
    }
}
