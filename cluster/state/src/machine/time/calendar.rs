//! Converts shard time to wall clock dates.
//!
//! Shard time decides when data expires, so it never follows a large jump of the wall clock (see
//! [`crate::machine::ShardClock`]). The calendar records those jumps instead. It is replicated, and
//! changes only through a [`ClockCommand`].
//!
//! The *confirmed date* is shard time plus the jumps that have been accepted as correct.
//!
//! A forward gap that no running node has seen is *downtime*: the shard was probably just stopped.
//! Downtime moves the date without an operator, and never makes data expire.
//! `docs/adr/0020-clock-jumps.md` explains the design.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::{
    admin::ClockAction,
    entities::{ClockOffsets, CreationTime},
};
use serde::{Deserialize, Serialize};

use super::clock::{JUMP_THRESHOLD_MS, LARGE_JUMP_THRESHOLD_MS, MAX_ELECTION_GAP_MS};
use crate::model::Message;

/// Maximum number of accepted wall clock jumps that a shard remembers. Each cluster outage of more
/// than 10 minutes counts as one jump. Forgetting the oldest jump only gives older data later
/// dates, which can make a delegation from that time invalid.
const MAX_PERIODS: usize = 64;

/// The longest stop that needs no confirmation. A week covers a weekend or a vacation. A longer gap
/// is more likely a wrong clock, which would end paid plans and invitations early.
const MAX_DOWNTIME_MS: i64 = 7 * 24 * 60 * 60 * 1000;

/// A step in the handling of a shard's downtime.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DowntimeStep {
    /// Records a forward gap as downtime, if it is short enough. The leader has not seen its clock
    /// jump.
    Record,
    /// Adds the oldest downtime to the confirmed date, because the wall clock has not taken it back.
    Confirm,
}

/// A command in which the leader reports the time of the nodes' wall clocks to the shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockCommand {
    /// The wall clock, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// Whether and how the shard accepts `wall_ms` as its new date. `Confirm` accepts a forward
    /// jump of the wall clock, and `Reset` accepts a backward jump. With `None`, the shard only
    /// records the difference between `wall_ms` and its current date.
    pub action: Option<ClockAction>,
    /// The step that the shard takes for its downtime, if any.
    pub downtime: Option<DowntimeStep>,
}

/// A jump of the wall clock that the shard has seen but has not yet accepted as correct.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Jump {
    /// The shard time at which the wall clock was first seen to have jumped.
    since_ms: u64,
    /// The size of the jump in milliseconds: the wall clock minus the date that the shard currently
    /// accepts as correct.
    skew_ms: i64,
    /// The time at which the size of the jump last changed significantly, in shard time. Since
    /// then, the size has stayed close to `stable_skew_ms`.
    stable_since_ms: u64,
    stable_skew_ms: i64,
}

/// The period that the wall clock skipped in a forward jump that was confirmed as correct. It
/// determines which data has expired because of the jump.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SkippedTime {
    /// The time of the wall clock jump, in shard time. Only data that was written before this time
    /// can expire because of the jump.
    pub(crate) written_before_ms: u64,
    /// The end of the period that the wall clock skipped, expressed in shard time. Data that was
    /// written before the jump has expired if its deadline is not later than this time.
    pub(crate) expired_until_ms: u64,
}

/// Converts shard times to wall clock dates. The two differ only after the wall clock has jumped,
/// so the default calendar leaves every time unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Calendar {
    /// The history of offsets between the shard time and the calendar date, oldest first. Each pair
    /// is `(start, offset)`. From the time `start` on the shard's clock, the date equals the
    /// shard's clock plus `offset`.
    periods: Vec<(u64, i64)>,
    /// The jump of the wall clock that is waiting for confirmation, if any. It is cleared when the
    /// shard accepts the new date, or when the wall clock returns to the old date.
    jump: Option<Jump>,
    /// How far resets have moved the shard's date backward, in milliseconds, minus the part that
    /// confirmed forward jumps have undone since.
    reset_ms: u64,
    /// The stops that are not part of the confirmed date yet, oldest first. Each pair is
    /// `(start, length)`, with the start in shard time.
    downtimes: Vec<(u64, i64)>,
    /// See [`ClockOffsets::corrected_ms`].
    corrected_ms: u64,
    /// See [`ClockOffsets::adjusted_at_ms`].
    adjusted_at_ms: u64,
    /// The total time by which older data may look too new, in milliseconds: downtime that the wall
    /// clock has taken back, and gaps that were dated from an earlier jump.
    hidden_ms: u64,
    /// Like `reset_ms`, but reduced by downtime instead of jumps. Either may be the correction of a
    /// mistaken reset, so neither may use up the other's allowance.
    reset_for_downtime_ms: u64,
}

impl Calendar {
    /// Returns how far the wall clock is ahead of the shard time, in two parts: the jumps that the
    /// shard has accepted, and the jump and the downtime that it has not accepted yet.
    pub fn offsets(&self) -> ClockOffsets {
        ClockOffsets {
            confirmed_ms: self.periods.last().map_or(0, |(_, offset_ms)| *offset_ms),
            jump_ms: self.jump.map_or(0, |jump| jump.skew_ms).saturating_add(self.downtime_ms()),
            downtime_ms: self.downtime_ms(),
            corrected_ms: self.corrected_ms,
            erased_ms: self.reset_ms.saturating_add(self.hidden_ms),
            adjusted_at_ms: self.adjusted_at_ms,
        }
    }

    /// Returns how far a correct wall clock is expected to be ahead of the shard time.
    pub fn expected_offset_ms(&self) -> i64 {
        self.offsets().confirmed_ms.saturating_add(self.downtime_ms())
    }

    fn downtime_ms(&self) -> i64 {
        self.downtimes.iter().map(|(_, length_ms)| length_ms).sum()
    }

    /// Converts `time_ms`, a shard time, to the wall clock date to show for it.
    pub fn to_date_ms(&self, time_ms: u64) -> u64 {
        let period = self.periods.iter().rev().find(|(from_ms, _)| *from_ms <= time_ms);
        let jump = self.jump.filter(|jump| jump.since_ms <= time_ms);
        let downtimes = self.downtimes.iter().filter(|(from_ms, _)| *from_ms <= time_ms);
        time_ms
            .saturating_add_signed(downtimes.map(|(_, length_ms)| length_ms).sum())
            .saturating_add_signed(period.map_or(0, |(_, offset_ms)| *offset_ms))
            .saturating_add_signed(jump.map_or(0, |jump| jump.skew_ms))
    }

    /// Returns the longest time that can have passed between two shard times.
    pub fn max_age(&self, shard_ms: u64, now_ms: u64) -> Duration {
        let created = CreationTime { shard_ms, date_ms: self.to_date_ms(shard_ms) };
        self.offsets().max_age(created, now_ms)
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

    /// Converts a wall clock time to a shard time. The conversion uses the current offset between
    /// the two clocks, so `wall_ms` must be recent.
    pub fn to_shard_time_ms(&self, wall_ms: u64) -> u64 {
        let ClockOffsets { confirmed_ms, jump_ms, .. } = self.offsets();
        wall_ms.saturating_sub_signed(confirmed_ms.saturating_add(jump_ms))
    }

    /// Returns by how many milliseconds `wall_ms` is ahead of the date that the shard accepts as
    /// correct. `time_ms` is the shard time at the same moment.
    pub fn skew_ms(&self, time_ms: u64, wall_ms: u64) -> i64 {
        let date_ms = time_ms.saturating_add_signed(self.expected_offset_ms());
        let to_signed = |ms| i64::try_from(ms).unwrap_or(i64::MAX);
        to_signed(wall_ms) - to_signed(date_ms)
    }

    /// Returns `true` if there is no new jump of the wall clock to record. That is the case if
    /// `wall_ms` is close to the date that the calendar expects. `time_ms` is the shard time at the
    /// same moment.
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

    /// Returns `true` if the wall clock has jumped forward, and the size of the jump has stayed
    /// about the same for `duration_ms` in shard time.
    pub fn is_jump_stable(&self, time_ms: u64, duration_ms: u64) -> bool {
        self.jump.is_some_and(|jump| {
            jump.skew_ms > 0 && time_ms.saturating_sub(jump.stable_since_ms) >= duration_ms
        })
    }

    /// Returns `true` if the oldest unconfirmed downtime was recorded at least `duration_ms` ago,
    /// and the wall clock has not jumped since.
    pub fn is_downtime_stable(&self, time_ms: u64, duration_ms: u64) -> bool {
        let is_old = |(from_ms, _): &(u64, i64)| time_ms.saturating_sub(*from_ms) >= duration_ms;
        self.jump.is_none() && self.downtimes.first().is_some_and(is_old)
    }

    /// Changes the recorded downtime as far as that explains `wall_ms`. A wall clock that goes back
    /// by no more than the unconfirmed downtime shows that the downtime was a wrong clock.
    pub fn update_downtime(&mut self, time_ms: u64, wall_ms: u64, step: Option<DowntimeStep>) {
        let skew_ms = self.skew_ms(time_ms, wall_ms);
        let is_large = |skew_ms: i64| skew_ms.unsigned_abs() > LARGE_JUMP_THRESHOLD_MS;
        let is_stop = step == Some(DowntimeStep::Record)
            && (0..=MAX_DOWNTIME_MS).contains(&skew_ms)
            && skew_ms.unsigned_abs() > MAX_ELECTION_GAP_MS
            && !self.jump.is_some_and(|jump| is_large(jump.skew_ms));
        let tolerance_ms = JUMP_THRESHOLD_MS.cast_signed();
        if is_stop {
            self.downtimes.push((time_ms, skew_ms));
        } else if (-self.downtime_ms() - tolerance_ms..=-tolerance_ms).contains(&skew_ms) {
            let mut excess_ms = -skew_ms;
            for (_, length_ms) in self.downtimes.iter_mut().rev() {
                let taken_ms = excess_ms.min(*length_ms);
                *length_ms -= taken_ms;
                excess_ms -= taken_ms;
                self.hidden_ms = self.hidden_ms.saturating_add(taken_ms.unsigned_abs());
            }
            self.adjusted_at_ms = time_ms;
            self.downtimes.retain(|(_, length_ms)| *length_ms > 0);
        }
        if step == Some(DowntimeStep::Confirm) || self.downtimes.len() > MAX_PERIODS {
            self.confirm_downtimes(1);
        }
    }

    /// Adds up to `count` of the oldest downtimes to the confirmed date. No data expires.
    fn confirm_downtimes(&mut self, count: usize) {
        let later = self.downtimes.split_off(count.min(self.downtimes.len()));
        for (from_ms, length_ms) in std::mem::replace(&mut self.downtimes, later) {
            self.start_period(from_ms, self.offsets().confirmed_ms.saturating_add(length_ms));
            let corrected_ms = length_ms.unsigned_abs().min(self.reset_for_downtime_ms);
            self.reset_for_downtime_ms -= corrected_ms;
            self.record_correction(from_ms, corrected_ms);
        }
    }

    /// Records that a forward step of the date may only have undone a reset by `corrected_ms`.
    fn record_correction(&mut self, time_ms: u64, corrected_ms: u64) {
        if corrected_ms > 0 {
            self.corrected_ms = self.corrected_ms.saturating_add(corrected_ms);
            self.adjusted_at_ms = self.adjusted_at_ms.max(time_ms);
        }
    }

    /// Compares a wall clock reading with the date that the shard accepts as correct. Records a
    /// large difference as a clock jump, and clears the recorded jump if the difference is small.
    pub fn observe(&mut self, time_ms: u64, wall_ms: u64) {
        let skew_ms = self.skew_ms(time_ms, wall_ms);
        let new_jump =
            Jump { since_ms: time_ms, skew_ms, stable_since_ms: time_ms, stable_skew_ms: skew_ms };
        self.jump = match self.jump {
            _ if skew_ms.unsigned_abs() < JUMP_THRESHOLD_MS => None,
            Some(jump)
                if skew_ms.signum() == jump.skew_ms.signum()
                    && skew_ms.abs_diff(jump.stable_skew_ms) < LARGE_JUMP_THRESHOLD_MS =>
            {
                Some(Jump { skew_ms, ..jump })
            }
            // The wall clock has jumped again. Keep the time of the first jump, because the real gap
            // may lie there, and newer data must not expire for it.
            Some(jump) => {
                let gap_ms = skew_ms.saturating_sub(jump.skew_ms).max(0).unsigned_abs();
                (self.hidden_ms, self.adjusted_at_ms) =
                    (self.hidden_ms.saturating_add(gap_ms), time_ms);
                Some(Jump { since_ms: jump.since_ms, ..new_jump })
            }
            None => Some(new_jump),
        };
    }

    /// Accepts the recorded forward jump of the wall clock as correct, and returns the period that
    /// the jump skipped. Returns `None` if no forward jump is recorded.
    pub(crate) fn confirm(&mut self, time_ms: u64) -> Option<SkippedTime> {
        let jump = self.jump.take_if(|jump| jump.skew_ms > 0)?;
        self.confirm_downtimes(usize::MAX);
        self.start_period(jump.since_ms, self.offsets().confirmed_ms.saturating_add(jump.skew_ms));
        // An earlier reset may have been a mistake, which this jump corrects in whole or in part.
        // That part must not expire any data.
        let corrected_ms = jump.skew_ms.unsigned_abs().min(self.reset_ms);
        self.reset_ms -= corrected_ms;
        self.record_correction(time_ms, corrected_ms);
        let expired_until_ms = time_ms.saturating_add(jump.skew_ms.unsigned_abs() - corrected_ms);
        Some(SkippedTime { written_before_ms: jump.since_ms, expired_until_ms })
    }

    /// Accepts the recorded backward jump of the wall clock as correct, and moves the shard's date
    /// back. Returns `false` if no backward jump is recorded.
    ///
    /// The dates of stored data move back by the size of the jump if they are later than `wall_ms`.
    /// Earlier dates do not change, because they may have been recorded before the wall clock
    /// became wrong.
    pub(crate) fn reset(&mut self, time_ms: u64, wall_ms: u64) -> bool {
        let Some(jump) = self.jump.take_if(|jump| jump.skew_ms < 0) else { return false };
        self.confirm_downtimes(usize::MAX);
        let starts = std::iter::once((0, 0)).chain(self.periods.iter().copied());
        let ends = self.periods.iter().map(|(from_ms, _)| *from_ms).chain([u64::MAX]);
        let first_in_future = starts.zip(ends).find_map(|((from_ms, offset_ms), end_ms)| {
            Some(wall_ms.saturating_sub_signed(offset_ms).max(from_ms))
                .filter(|at_ms| *at_ms < end_ms)
        });
        let from_ms = first_in_future.map_or(jump.since_ms, |at_ms| at_ms.min(jump.since_ms));
        self.start_period(from_ms, self.offsets().confirmed_ms.saturating_add(jump.skew_ms));
        self.reset_ms = self.reset_ms.saturating_add(jump.skew_ms.unsigned_abs());
        self.reset_for_downtime_ms =
            self.reset_for_downtime_ms.saturating_add(jump.skew_ms.unsigned_abs());
        self.adjusted_at_ms = time_ms;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_bounds_hold_when_the_wall_clock_was_wrongly_behind() {
        let (day, day_ms) = (Duration::from_secs(86_400), 86_400_000);
        let start_ms = 100 * day_ms;
        let mut calendar = Calendar::default();
        calendar.update_downtime(start_ms + 1, start_ms + 5 * day_ms, Some(DowntimeStep::Record));
        calendar.update_downtime(start_ms + 2, start_ms, None);
        assert!(calendar.max_age(start_ms, start_ms + 3) > 4 * day);
        assert!(calendar.max_age(start_ms + 3, start_ms + 4) < day);

        let wrong_ms = start_ms + 5 - 45 * day_ms;
        calendar.observe(start_ms + 5, wrong_ms);
        assert!(calendar.reset(start_ms + 5, wrong_ms));
        calendar.observe(start_ms + 6, start_ms + 6);
        calendar.confirm(start_ms + 6).unwrap();
        let min_age = |date_ms| calendar.offsets().min_age(date_ms, start_ms + 3 * day_ms);
        assert_eq!(min_age(wrong_ms), 3 * day - Duration::from_millis(5));
        assert_eq!(min_age(start_ms + day_ms), 2 * day);
    }

    #[test]
    fn correction_of_a_reset_ages_nothing_when_it_looks_like_downtime() {
        let (start_ms, error_ms) = (10_000_000_000, 5 * 86_400_000);
        let mut calendar = Calendar::default();
        calendar.observe(start_ms, start_ms - error_ms);
        assert!(calendar.reset(start_ms, start_ms - error_ms));
        for step in [DowntimeStep::Record, DowntimeStep::Confirm] {
            calendar.update_downtime(start_ms, start_ms, Some(step));
        }
        assert_eq!(calendar.offsets().confirmed_ms, 0);
        assert_eq!(calendar.offsets().min_age(start_ms - error_ms, start_ms), Duration::ZERO);
        // The downtime may also have been real, and the correction may come only now.
        calendar.observe(start_ms, start_ms + error_ms);
        assert_eq!(calendar.confirm(start_ms).unwrap().expired_until_ms, start_ms);
    }

    #[test]
    fn data_from_after_the_first_of_several_jumps_does_not_expire() {
        let (start_ms, day_ms) = (10_000_000_000, 86_400_000);
        for days in [&[-3, 2][..], &[10, -12, 10]] {
            let mut calendar = Calendar::default();
            for (time_ms, days) in (start_ms..).zip(days) {
                calendar.observe(time_ms, u64::saturating_add_signed(time_ms, days * day_ms));
            }
            assert_eq!(calendar.confirm(start_ms + 9).unwrap().written_before_ms, start_ms);
            // The real gap may also have been the last jump, so the data is not new either.
            assert!(calendar.max_age(start_ms, start_ms + 9) >= Duration::from_hours(48));
        }
    }
}
