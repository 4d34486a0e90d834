//! A shard's time, and its calendar, which relates that time to dates.
//!
//! Format 2 stores some times as shard time that format 1 stored as dates. It also records the
//! *skips*, by which the date moved ahead of shard time, so that they count toward a row's age.

use rmpv::Value;

use super::{
    Result,
    values::{Shape as _, array},
};

/// The number of skips that format 2 keeps.
const MAX_SKIPS: usize = 64;

/// The time of a shard when its snapshot was written.
#[derive(Clone, Debug, Default)]
pub(super) struct Clock {
    /// The shard time, in milliseconds.
    pub(super) now_ms: u64,
    /// The shard times from which each confirmed offset of the date applies, in ascending order.
    periods: Vec<(u64, i64)>,
    /// The shard time of each skip, with the total length of all skips until then.
    skips: Vec<(u64, u64)>,
}

impl Clock {
    /// Reads the calendar row of format 1.
    pub(super) fn read_calendar(&mut self, mut row: Value) -> Result<()> {
        // periods, jump, last_reset_ms, downtimes
        let calendar = row.fields(2)?[0].fields(4)?;
        let pair = |pair: &Value| Ok((pair[0].unsigned()?, pair[1].signed()?));
        self.periods = calendar[0].items()?.iter().map(pair).collect::<Result<_>>()?;
        let mut steps: Vec<_> = calendar[3].items()?.iter().map(pair).collect::<Result<_>>()?;
        if !calendar[1].is_nil() {
            steps.push(pair(&calendar[1])?);
        }
        let previous = [0].into_iter().chain(self.periods.iter().map(|(_, offset_ms)| *offset_ms));
        let periods = self.periods.iter().zip(previous);
        steps.extend(periods.map(|(&(at_ms, new), old)| (at_ms, new.saturating_sub(old))));
        steps.sort_unstable();
        let mut total_ms = 0_u64;
        for (at_ms, length_ms) in steps.into_iter().filter(|(_, length_ms)| *length_ms > 0) {
            total_ms = total_ms.saturating_add_signed(length_ms);
            self.skips.push((at_ms, total_ms));
        }
        self.skips.drain(..self.skips.len().saturating_sub(MAX_SKIPS));
        Ok(())
    }

    /// Converts the calendar row. It loses the scan that expired data after a clock jump, because
    /// format 2 expires nothing for that reason.
    pub(super) fn convert_calendar(&self, mut row: Value) -> Result<Value> {
        let mut calendar = row.fields(2)?.swap_remove(0);
        let fields = calendar.fields(4)?;
        fields.remove(2); // last_reset_ms
        fields.push(self.skips.iter().map(|&(at_ms, total_ms)| array![at_ms, total_ms]).collect());
        Ok(calendar)
    }

    /// Returns the confirmed date, in Unix milliseconds.
    pub(super) fn date_ms(&self) -> u64 {
        self.now_ms.saturating_add_signed(self.periods.last().map_or(0, |period| period.1))
    }

    /// Returns the shard time at which the confirmed date was `date_ms`, which is in the past.
    pub(super) fn to_shard_ms(&self, date_ms: u64) -> u64 {
        let mut end_ms = self.now_ms;
        for &(from_ms, offset_ms) in self.periods.iter().rev() {
            let shard_ms = date_ms.saturating_sub_signed(offset_ms);
            if shard_ms >= from_ms {
                return shard_ms.min(end_ms);
            }
            end_ms = end_ms.min(from_ms);
        }
        date_ms.min(end_ms)
    }

    /// Returns the `CreationTime` of a row that was created at the confirmed date `date_ms`.
    pub(super) fn creation_time(&self, date_ms: u64) -> Value {
        let shard_ms = self.to_shard_ms(date_ms);
        let skip = self.skips.iter().rfind(|(at_ms, _)| *at_ms <= shard_ms);
        array![shard_ms, date_ms, skip.map_or(0, |(_, total_ms)| *total_ms)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The date gained 500 ms at 100, lost 200 ms at 300, and a downtime of 40 ms is not confirmed.
    fn calendar() -> Value {
        let periods = array![array![100, 500], array![300, 300]];
        array![array![periods, Value::Nil, 200, array![array![350, 40]]], Value::Nil]
    }

    fn clock() -> Clock {
        let mut clock = Clock { now_ms: 400, ..Clock::default() };
        clock.read_calendar(calendar()).unwrap();
        clock
    }

    #[test]
    fn calendar_gains_the_steps_that_moved_the_date_forward() {
        let (periods, downtimes) = (calendar()[0][0].clone(), array![array![350, 40]]);
        let expected =
            array![periods, Value::Nil, downtimes, array![array![100, 500], array![350, 540]]];
        assert_eq!(clock().convert_calendar(calendar()).unwrap(), expected);
    }

    #[test]
    fn creation_time_has_the_shard_time_and_skips_of_its_date() {
        assert_eq!(clock().creation_time(50), array![50, 50, 0]);
        assert_eq!(clock().creation_time(660), array![360, 660, 540]);
        assert_eq!(clock().creation_time(300), array![100, 300, 500], "a skipped date");
        assert_eq!(clock().creation_time(9000), array![400, 9000, 540], "a future date");
    }
}
