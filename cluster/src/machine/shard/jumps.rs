//! Applies jumps of the wall clock to a shard.
//!
//! Confirming a forward jump does not move shard time, because that would also expire the data that
//! was written after the jump. Instead, the following `Expire` commands scan the deadlines that
//! fall into the skipped time, and expire only the messages and timers from before the jump.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_contracts::{admin::ClockAction, entities::Verdict};
use heliograph_storage::{self as storage, RowsRead, RowsWrite};
use serde::{Deserialize, Serialize};

use super::{EXPIRE_MAX, ShardMachine};
use crate::machine::{
    Calendar, ClockCommand, Effect, EntityCommand, EntityOutcome, Outcome, Release, Removal,
    calendar::Skipped,
    entities, layout,
    rows::{self, MessageRow},
    target::Target,
};

/// The calendar and the progress of catching up. The row is absent until the first jump.
#[derive(Debug, Default)]
pub(super) struct Jumps {
    calendar: Arc<Calendar>,
    catch_up: Option<CatchUp>,
}

/// A scan for data that expired in the time that a confirmed jump skipped.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct CatchUp {
    skipped: Skipped,
    /// The key at which the scan of the expiry index continues. `None` when that scan is complete.
    next_message: Option<Bytes>,
    /// The same for the index of entity timers.
    next_timer: Option<Bytes>,
}

impl Jumps {
    pub(super) fn load(source: &(impl RowsRead + ?Sized)) -> Result<Self, storage::Error> {
        let Some(value) = source.get(&layout::calendar())? else { return Ok(Self::default()) };
        let (calendar, catch_up) = rows::decode(&value)?;
        Ok(Self { calendar: Arc::new(calendar), catch_up })
    }

    pub(super) fn is_catching_up(&self) -> bool {
        self.catch_up.is_some()
    }

    fn write(&self, target: &mut (impl RowsWrite + ?Sized)) {
        target.put(&layout::calendar(), rows::encode(&(&*self.calendar, &self.catch_up), 128));
    }
}

impl ShardMachine {
    /// Returns the mapping from shard time to dates.
    pub fn calendar(&self) -> &Arc<Calendar> {
        &self.jumps.calendar
    }

    pub(super) fn adjust_clock(
        &mut self,
        target: &mut (impl RowsWrite + ?Sized),
        ClockCommand { wall_ms, action }: ClockCommand,
    ) -> Outcome {
        // The extra millisecond separates the data written before this command from the data after.
        self.time_ms = self.time_ms.saturating_add(1);
        let calendar = Arc::make_mut(&mut self.jumps.calendar);
        calendar.observe(self.time_ms, wall_ms);
        let is_adjusted = match action {
            None => false,
            Some(ClockAction::Confirm) => calendar.confirm(self.time_ms).is_some_and(|skipped| {
                // The empty key is before all others.
                let (next_message, next_timer) = (Some(Bytes::new()), Some(Bytes::new()));
                self.jumps.catch_up = Some(CatchUp { skipped, next_message, next_timer });
                true
            }),
            Some(ClockAction::Reset) => calendar.reset(wall_ms),
        };
        if is_adjusted && action == Some(ClockAction::Reset) {
            // The confirmation that started the scan was a mistake. Save the data that is left.
            self.jumps.catch_up = None;
        }
        self.jumps.write(target);
        Outcome::ClockAdjusted(is_adjusted)
    }

    /// Converts the date in an operator's release to shard time, which device rows use.
    pub(super) fn in_shard_time(&self, release: &Release) -> Release {
        let offset_ms = self.calendar().offsets().confirmed_ms;
        let since_ms = match release.since_ms {
            0 => 0,
            date_ms => date_ms.saturating_sub_signed(offset_ms).max(1),
        };
        Release { since_ms, ..release.clone() }
    }

    /// Notes the time on timers that are set after a jump, so that catching up leaves them alone.
    pub(super) fn stamp_timers(
        &self,
        target: &mut (impl RowsWrite + ?Sized),
        command: &EntityCommand,
        outcome: &EntityOutcome,
    ) -> Result<(), storage::Error> {
        if let EntityCommand::Change(change) = command
            && (self.calendar().offsets().jump_ms > 0 || self.jumps.is_catching_up())
            && *outcome == EntityOutcome::Change(Verdict::Done)
        {
            entities::stamp_timers(target, change, self.time_ms)?;
        }
        Ok(())
    }

    /// Continues to expire the data that a confirmed jump made due. Checks up to `limit` messages.
    pub(super) fn catch_up<R: RowsWrite + ?Sized>(
        &mut self,
        target: &mut Target<'_, R>,
        limit: u32,
    ) -> Result<(), storage::Error> {
        let Some(CatchUp { skipped, mut next_message, mut next_timer }) =
            self.jumps.catch_up.take()
        else {
            return Ok(());
        };
        if let Some(from) = next_message {
            next_message = self.expire_skipped(target, skipped, &from, limit as usize)?;
        }
        if let Some(from) = next_timer {
            // Most entries of this index are idempotency keys, which are cheap to pass over.
            next_timer = entities::ring_skipped(target.rows, skipped, &from, EXPIRE_MAX as usize)?;
            target.tell(|| Effect::Posted);
        }
        if next_message.is_some() || next_timer.is_some() {
            self.jumps.catch_up = Some(CatchUp { skipped, next_message, next_timer });
        }
        self.jumps.write(target.rows);
        Ok(())
    }

    /// Checks up to `limit` entries of the expiry index. Returns the key to continue at, if any.
    fn expire_skipped<R: RowsWrite + ?Sized>(
        &mut self,
        target: &mut Target<'_, R>,
        skipped: Skipped,
        from: &[u8],
        limit: usize,
    ) -> Result<Option<Bytes>, storage::Error> {
        target.mailboxes.write_fresh(target.rows);
        let first = layout::expiry_from(0);
        let end = layout::expiry_from(skipped.due_until_ms.saturating_add(1));
        let entries = target.rows.scan(from.max(&first), &end, limit + 1)?;
        for (key, _) in entries.iter().take(limit) {
            let (_, mailbox, priority, seq) =
                layout::expiry_entry(key).ok_or(rows::damage("expiry key"))?;
            let value = target.rows.get(&layout::message(&mailbox, priority, seq))?;
            // A retained message has no such row. Its retention may have begun after the jump.
            let Some(value) = value else { continue };
            if rows::decode::<MessageRow<'_>>(&value)?.accepted_ms < skipped.written_before_ms {
                let (place, reason) = ((priority, seq), Removal::Expired);
                self.remove(target, &mailbox, place, reason)?;
                let gaps_max = self.limits.gaps_max;
                target.mailboxes.add_gap(target.rows, &mailbox, (place, reason), gaps_max)?;
                target.tell(|| Effect::Removed { mailbox, items: vec![place], reason });
            }
        }
        Ok(entries.get(limit).map(|(key, _)| Bytes::copy_from_slice(key)))
    }
}

#[cfg(test)]
#[path = "jumps_test.rs"]
mod tests;
