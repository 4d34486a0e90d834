//! Applies jumps of the wall clock to a shard.
//!
//! Confirming a forward jump does not move shard time, because that would also expire the data that
//! was written after the jump. Instead, the following `Expire` commands scan the deadlines that
//! fall into the skipped time, and expire only the messages and timers from before the jump.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_contracts::{admin::ClockAction, entities::CommitOutcome};
use heliograph_storage::{self as storage, RowsRead, RowsWrite};
use serde::{Deserialize, Serialize};

use super::{MAX_EXPIRE_BATCH, ShardStateMachine};
use crate::machine::{
    Calendar, ClockCommand, Effect, EntityCommand, EntityOutcome, Outcome, ReleaseDevice,
    RemovalReason,
    calendar::SkippedTime,
    entities, layout,
    rows::{self, MessageRow},
    target::ApplyContext,
};

/// The calendar and the progress of catching up. The row is absent until the first jump.
#[derive(Debug, Default)]
pub(super) struct ClockJumpState {
    calendar: Arc<Calendar>,
    catch_up: Option<CatchUpScan>,
}

/// A scan for data that expired in the time that a confirmed jump skipped.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct CatchUpScan {
    skipped: SkippedTime,
    /// The key at which the scan of the expiry index continues. `None` when that scan is complete.
    next_message: Option<Bytes>,
    /// The same for the index of entity timers.
    next_timer: Option<Bytes>,
}

impl ClockJumpState {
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

impl ShardStateMachine {
    /// Returns the mapping from shard time to dates.
    pub fn calendar(&self) -> &Arc<Calendar> {
        &self.clock_jumps.calendar
    }

    pub(super) fn adjust_clock(
        &mut self,
        target: &mut (impl RowsWrite + ?Sized),
        ClockCommand { wall_ms, action }: ClockCommand,
    ) -> Outcome {
        // The extra millisecond separates the data written before this command from the data after.
        self.time_ms = self.time_ms.saturating_add(1);
        let calendar = Arc::make_mut(&mut self.clock_jumps.calendar);
        calendar.observe(self.time_ms, wall_ms);
        let is_adjusted = match action {
            None => false,
            Some(ClockAction::Confirm) => calendar.confirm(self.time_ms).is_some_and(|skipped| {
                // The empty key is before all others.
                let (next_message, next_timer) = (Some(Bytes::new()), Some(Bytes::new()));
                self.clock_jumps.catch_up = Some(CatchUpScan { skipped, next_message, next_timer });
                true
            }),
            Some(ClockAction::Reset) => calendar.reset(wall_ms),
        };
        if is_adjusted && action == Some(ClockAction::Reset) {
            // The confirmation that started the scan was a mistake. Save the data that is left.
            self.clock_jumps.catch_up = None;
        }
        self.clock_jumps.write(target);
        Outcome::ClockAdjusted(is_adjusted)
    }

    /// Converts the date in an operator's release to shard time, which device rows use.
    pub(super) fn release_in_shard_time(&self, release: &ReleaseDevice) -> ReleaseDevice {
        let offset_ms = self.calendar().offsets().confirmed_ms;
        let requested_ms = match release.requested_ms {
            0 => 0,
            date_ms => date_ms.saturating_sub_signed(offset_ms).max(1),
        };
        ReleaseDevice { requested_ms, ..release.clone() }
    }

    /// Notes the time on timers that are set after a jump, so that catching up leaves them alone.
    pub(super) fn stamp_timers(
        &self,
        target: &mut (impl RowsWrite + ?Sized),
        command: &EntityCommand,
        outcome: &EntityOutcome,
    ) -> Result<(), storage::Error> {
        if let EntityCommand::Change(change) = command
            && (self.calendar().offsets().jump_ms > 0 || self.clock_jumps.is_catching_up())
            && *outcome == EntityOutcome::Change(CommitOutcome::Applied)
        {
            entities::stamp_timers(target, change, self.time_ms)?;
        }
        Ok(())
    }

    /// Continues to expire the data that a confirmed jump made due. Checks up to `limit` messages.
    pub(super) fn catch_up<R: RowsWrite + ?Sized>(
        &mut self,
        ctx: &mut ApplyContext<'_, R>,
        limit: u32,
    ) -> Result<(), storage::Error> {
        let Some(CatchUpScan { skipped, mut next_message, mut next_timer }) =
            self.clock_jumps.catch_up.take()
        else {
            return Ok(());
        };
        if let Some(from) = next_message {
            next_message = self.expire_skipped(ctx, skipped, &from, limit as usize)?;
        }
        if let Some(from) = next_timer {
            // Most entries of this index are idempotency keys, which are cheap to pass over.
            next_timer =
                entities::fire_skipped_timers(ctx.rows, skipped, &from, MAX_EXPIRE_BATCH as usize)?;
            ctx.emit(|| Effect::EntityMessagesPending);
        }
        if next_message.is_some() || next_timer.is_some() {
            self.clock_jumps.catch_up = Some(CatchUpScan { skipped, next_message, next_timer });
        }
        self.clock_jumps.write(ctx.rows);
        Ok(())
    }

    /// Checks up to `limit` entries of the expiry index. Returns the key to continue at, if any.
    fn expire_skipped<R: RowsWrite + ?Sized>(
        &mut self,
        ctx: &mut ApplyContext<'_, R>,
        skipped: SkippedTime,
        from: &[u8],
        limit: usize,
    ) -> Result<Option<Bytes>, storage::Error> {
        ctx.mailboxes.flush_messages(ctx.rows);
        let first = layout::expiry_from(0);
        let end = layout::expiry_from(skipped.expired_until_ms.saturating_add(1));
        let entries = ctx.rows.scan(from.max(&first), &end, limit + 1)?;
        for (key, _) in entries.iter().take(limit) {
            let (_, mailbox, priority, seq) =
                layout::parse_expiry(key).ok_or(rows::corruption("expiry key"))?;
            let value = ctx.rows.get(&layout::message(&mailbox, priority, seq))?;
            // A retained message has no such row. Its retention may have begun after the jump.
            let Some(value) = value else { continue };
            if rows::decode::<MessageRow<'_>>(&value)?.accepted_ms < skipped.written_before_ms {
                let (position, reason) = ((priority, seq), RemovalReason::Expired);
                self.remove(ctx, &mailbox, position, reason)?;
                let max_gaps = self.config.max_gaps;
                ctx.mailboxes.add_gap(ctx.rows, &mailbox, (position, reason), max_gaps)?;
                ctx.emit(|| Effect::Removed { mailbox, items: vec![position], reason });
            }
        }
        Ok(entries.get(limit).map(|(key, _)| Bytes::copy_from_slice(key)))
    }
}

#[cfg(test)]
#[path = "jumps_test.rs"]
mod tests;
