//! Provides the timestamps that a shard's leader gives its log entries. These timestamps form shard
//! time.
//!
//! In each term, the leader uses a [`ShardClock`] that follows the clocks of this node and its
//! peers. If the wall clock jumps, the leader records the jump in the shard and raises an alarm.
//! A gap that arose while the shard was stopped is recorded as downtime, without an alarm.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::admin::{AlarmKind, ClockAction};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    health::NodeHealth,
    machine::{
        Calendar, ClockCommand, ClockReadings, DowntimeStep, JUMP_THRESHOLD_MS,
        LARGE_JUMP_THRESHOLD_MS, ShardClock,
    },
    process::Process,
    replication::{
        membership::Membership,
        raft::{RaftGroup, RaftRole},
    },
};

/// Time for which a peer's wall clock reading stays valid after its last heartbeat.
const PEER_CLOCK_TTL: Duration = Duration::from_secs(5);
/// The unit in which operators see the size of a jump.
const HOUR_MS: u64 = 60 * 60 * 1000;

component! {
    /// Provides the current shard time of a shard that this node leads.
    pub(crate) struct ShardTime {
        process: Arc<Process>,
        membership: Arc<Membership>,
        health: Arc<NodeHealth>,
        group: Arc<RaftGroup>,
    } state {
        origin: Instant = Instant::now(),
        term: Mutex<TermClock> = Mutex::new(TermClock { number: None, clock: ShardClock::new(0, 0) }),
    }
}

struct TermClock {
    /// The Raft term, or `None` if the clock was started before the shard time was known.
    number: Option<u64>,
    clock: ShardClock,
}

/// The wall clocks of this node and of the peers that recently sent a heartbeat.
pub(crate) struct WallClocks {
    local_ms: u64,
    peers_ms: Vec<u64>,
    nodes: usize,
}

impl WallClocks {
    pub(crate) fn read(process: &Process, membership: &Membership) -> Self {
        let (now, nodes) = (Instant::now(), membership.node_count());
        let peer_clocks = membership.peer_clocks.lock();
        let recent =
            peer_clocks.values().filter(|(_, received_at)| now - *received_at < PEER_CLOCK_TTL);
        let peers_ms =
            recent.map(|(wall_ms, received_at)| wall_ms.saturating_add(millis(now - *received_at)));
        Self { local_ms: process.env.clock.wall_ms(), peers_ms: peers_ms.collect(), nodes }
    }

    /// Returns the wall clock time on which a majority of all nodes agrees, or `None` if there is
    /// no such majority.
    pub(crate) fn majority_ms(&self) -> Option<u64> {
        self.readings().agreed_wall_ms()
    }

    fn readings(&self) -> ClockReadings<'_> {
        let (wall_ms, peers_wall_ms) = (self.local_ms, &self.peers_ms);
        ClockReadings {
            monotonic_ms: 0,
            wall_ms,
            peers_wall_ms,
            node_count: self.nodes,
            offset_ms: 0,
        }
    }
}

impl ShardTime {
    /// Returns `false` while the replica cannot tell a new shard from a log that it has not replayed.
    /// The time then comes from the wall clock alone, and must not be proposed.
    pub(crate) fn is_known(&self) -> bool {
        self.group.state.time_ms() > 0 || self.group.has_active_leader()
    }

    /// Returns the current shard time, in milliseconds.
    pub(crate) fn now_ms(&self) -> u64 {
        self.advance(&WallClocks::read(&self.process, &self.membership))
    }

    /// Returns the current shard time and the calendar. The calendar includes a jump or a stop that
    /// only the next log entry will record, so that new dates and ages are correct at once.
    pub(crate) fn now_with_calendar(&self) -> (u64, Arc<Calendar>) {
        let clocks = WallClocks::read(&self.process, &self.membership);
        let (time_ms, mut calendar) = (self.advance(&clocks), self.group.state.calendar());
        match clocks.readings().observed_wall_ms() {
            Some(wall_ms) if calendar.has_recorded(time_ms, wall_ms) => {}
            Some(wall_ms) => Arc::make_mut(&mut calendar).observe(time_ms, wall_ms, None),
            None => {
                let latest_ms = clocks.peers_ms.into_iter().fold(clocks.local_ms, u64::max);
                let disputed_ms = calendar.to_shard_time_ms(latest_ms).saturating_sub(time_ms);
                Arc::make_mut(&mut calendar).disputed_ms = disputed_ms;
            }
        }
        (time_ms, calendar)
    }

    /// Returns the timestamp for the shard's next log entry. Also returns a `ClockCommand` if the
    /// entry must start with one.
    ///
    /// That command is needed if the wall clock has jumped or has returned from a jump, if the shard
    /// was stopped, or if a jump or a downtime has lasted a day and must be confirmed.
    pub(crate) fn next_entry_time(&self) -> (u64, Option<ClockCommand>) {
        let clocks = WallClocks::read(&self.process, &self.membership);
        let time_ms = self.advance(&clocks);
        let calendar = self.group.state.calendar();
        let command = clocks.readings().observed_wall_ms().and_then(|wall_ms| {
            if !calendar.has_recorded(time_ms, wall_ms) {
                let downtime = self.downtime_step(&clocks, wall_ms);
                return Some(ClockCommand { wall_ms, action: None, downtime });
            }
            let delay_ms = millis(self.process.config.clock_jump_confirm_delay);
            let action = calendar.is_jump_stable(time_ms, delay_ms).then_some(ClockAction::Confirm);
            let downtime =
                calendar.is_downtime_stable(time_ms, delay_ms).then_some(DowntimeStep::Confirm);
            let is_confirmed = (action.is_some() || downtime.is_some())
                && self.group.current_leadership().role == RaftRole::Leader
                && clocks.majority_ms().is_some();
            is_confirmed.then_some(ClockCommand { wall_ms, action, downtime })
        });
        (time_ms, command)
    }

    /// Returns [`DowntimeStep::Record`] if `wall_ms` is this node's own time, and this process has
    /// not seen its wall clock jump. Any gap then arose while the shard was not running.
    fn downtime_step(&self, clocks: &WallClocks, wall_ms: u64) -> Option<DowntimeStep> {
        let expected_ms = self.process.started_at_wall_ms.saturating_add(self.process.uptime_ms());
        let is_steady = clocks.local_ms.abs_diff(expected_ms) < LARGE_JUMP_THRESHOLD_MS / 2;
        (is_steady && clocks.local_ms.abs_diff(wall_ms) < JUMP_THRESHOLD_MS)
            .then_some(DowntimeStep::Record)
    }

    /// Raises or clears the alarm for a jump of the wall clock. The alarm is active while the wall
    /// clock is far from the confirmed date. Only the shard's leader raises this alarm.
    pub(crate) fn update_alarm(&self) {
        if self.group.current_leadership().role != RaftRole::Leader {
            return self.clear_alarm();
        }
        let clocks = WallClocks::read(&self.process, &self.membership);
        let time_ms = self.advance(&clocks);
        let wall_ms = clocks.readings().observed_wall_ms().unwrap_or(clocks.local_ms);
        // The next log entry records any downtime, so do not raise the alarm until then.
        let mut calendar = Calendar::clone(&self.group.state.calendar());
        calendar.observe(time_ms, wall_ms, self.downtime_step(&clocks, wall_ms));
        let skew_ms = calendar.skew_ms(time_ms, wall_ms);
        if skew_ms.unsigned_abs() <= LARGE_JUMP_THRESHOLD_MS {
            return self.clear_alarm();
        }
        let detail = describe_jump(skew_ms);
        self.health.alarms.raise(AlarmKind::ClockJump, Some(self.group.id.0), detail);
    }

    pub(crate) fn clear_alarm(&self) {
        self.health.alarms.clear(AlarmKind::ClockJump, Some(self.group.id.0));
    }

    fn advance(&self, clocks: &WallClocks) -> u64 {
        let term = self.group.current_leadership().term;
        let number = self.is_known().then_some(term);
        let applied_ms = self.group.state.time_ms();
        let offset_ms = self.group.state.calendar().expected_offset_ms();
        let monotonic_ms = millis(self.origin.elapsed());
        let mut term = self.term.lock();
        if number.is_none() || term.number != number {
            *term = TermClock { number, clock: ShardClock::new(applied_ms, monotonic_ms) };
        }
        term.clock.propose(ClockReadings { monotonic_ms, offset_ms, ..clocks.readings() });
        // Advance the leader's clock to at least the timestamp of the last applied entry. This is
        // needed because entries of earlier terms may be applied after the clock for this term was
        // created.
        term.clock.advance_to(applied_ms);
        if let Some(min_jump) = self.process.config.expiring_clock_jump
            && let Some(wall_ms) = clocks.majority_ms()
            && wall_ms.saturating_sub_signed(offset_ms) > term.clock.time_ms() + millis(min_jump)
        {
            term.clock.advance_to(wall_ms.saturating_sub_signed(offset_ms));
        }
        term.clock.time_ms()
    }
}

/// Returns the text of the alarm for a wall clock jump. The size of the jump is rounded, so that
/// all shards report the same text.
fn describe_jump(skew_ms: i64) -> String {
    let size = match (skew_ms.unsigned_abs() + HOUR_MS / 2) / HOUR_MS {
        1 => "1 hour".to_owned(),
        hours if hours < 48 => format!("{hours} hours"),
        hours => format!("{} days", (hours + 12) / 24),
    };
    let (direction, action) = match skew_ms > 0 {
        true => ("ahead of", ClockAction::Confirm),
        false => ("behind", ClockAction::Reset),
    };
    let hint = match action {
        ClockAction::Confirm => " The cluster does so by itself after 24 hours.",
        ClockAction::Reset => "",
    };
    format!(
        "The wall clock is about {size} {direction} the confirmed date. If the wall clock is \
         wrong, correct it. If it is right, run `heliograph cluster clock {}`.{hint}",
        action.name()
    )
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
