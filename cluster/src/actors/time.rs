//! Shard time on the leader: a [`ShardClock`] for each term, fed with this node's clocks and its
//! peers'. The leader also reports jumps of the wall clock to its shard and raises the alarm.

use std::{sync::Arc, time::Duration};

use heliograph_contracts::admin::{AlarmKind, ClockAction};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    context::Context,
    features::{self, Feature},
    machine::{ClockCommand, LARGE_JUMP_MS, Readings, ShardClock},
    raft::RaftGroup,
    shard_handle::Role,
};

/// A peer's wall clock counts for this long after its last beat; then it may be gone.
const PEER_CLOCK_LIFE: Duration = Duration::from_secs(5);

/// One shard's time, while this node leads it.
pub(crate) struct ShardTime {
    context: Arc<Context>,
    group: Arc<RaftGroup>,
    origin: Instant,
    term: Mutex<Term>,
}

struct Term {
    number: u64,
    clock: ShardClock,
    /// Whether the time was read since this node applied the first entry of the term.
    has_acted: bool,
}

/// The wall clocks of this node and of the peers that it has heard from recently.
pub(crate) struct WallClocks {
    own_ms: u64,
    peers_ms: Vec<u64>,
    nodes: usize,
}

impl WallClocks {
    pub(crate) fn read(context: &Context) -> Self {
        let (now, nodes) = (Instant::now(), context.node_count());
        let heard = context.peer_clocks.lock();
        let fresh = heard.values().filter(|(_, at)| now - *at < PEER_CLOCK_LIFE);
        let peers_ms = fresh.map(|(wall_ms, at)| wall_ms.saturating_add(millis(now - *at)));
        Self { own_ms: context.surroundings.clock.wall_ms(), peers_ms: peers_ms.collect(), nodes }
    }

    /// Returns the time that a majority of all nodes agrees on.
    pub(crate) fn agreed_ms(&self) -> Option<u64> {
        self.readings().agreed_wall_ms()
    }

    fn readings(&self) -> Readings<'_> {
        let (wall_ms, peers_wall_ms) = (self.own_ms, &self.peers_ms);
        Readings { monotonic_ms: 0, wall_ms, peers_wall_ms, nodes: self.nodes, offset_ms: 0 }
    }
}

impl ShardTime {
    pub(crate) fn new(context: Arc<Context>, group: Arc<RaftGroup>) -> Self {
        let term = Mutex::new(Term { number: 0, clock: ShardClock::new(0, 0), has_acted: false });
        Self { context, group, origin: Instant::now(), term }
    }

    /// Returns the current shard time.
    pub(crate) fn now_ms(&self) -> u64 {
        self.advance(&WallClocks::read(&self.context))
    }

    /// Returns the shard time for the next entry, and the command that the entry must begin with
    /// if the wall clock has jumped, has returned, or has kept a new time for a day.
    pub(crate) fn propose(&self) -> (u64, Option<ClockCommand>) {
        let clocks = WallClocks::read(&self.context);
        let time_ms = self.advance(&clocks);
        let calendar = self.group.core.calendar();
        let command = clocks.readings().observed_wall_ms().and_then(|wall_ms| {
            if !calendar.has_recorded(time_ms, wall_ms) {
                return Some(ClockCommand { wall_ms, action: None });
            }
            let hold_ms = millis(self.context.config.clock_jump_hold);
            let is_confirmed = calendar.has_jump_held(time_ms, hold_ms)
                && self.group.leads().role == Role::Acting
                && clocks.agreed_ms().is_some();
            is_confirmed.then_some(ClockCommand { wall_ms, action: Some(ClockAction::Confirm) })
        });
        (time_ms, command.filter(|_| self.context.is_active(Feature::ClockJumps)))
    }

    /// Raises or clears the shard's alarm. Only the leader reports a jump.
    pub(crate) fn update_alarm(&self) {
        if self.group.leads().role != Role::Acting {
            return self.clear_alarm();
        }
        let clocks = WallClocks::read(&self.context);
        let time_ms = self.advance(&clocks);
        let wall_ms = clocks.readings().observed_wall_ms().unwrap_or(clocks.own_ms);
        let skew_ms = self.group.core.calendar().skew_ms(time_ms, wall_ms);
        if skew_ms.unsigned_abs() <= LARGE_JUMP_MS {
            return self.clear_alarm();
        }
        let detail = describe(skew_ms, self.context.is_active(Feature::ClockJumps));
        self.context.alarms.raise(AlarmKind::ClockJump, Some(self.group.id.0), detail);
    }

    pub(crate) fn clear_alarm(&self) {
        self.context.alarms.clear(AlarmKind::ClockJump, Some(self.group.id.0));
    }

    fn advance(&self, clocks: &WallClocks) -> u64 {
        let (leadership, applied_ms) = (self.group.leads(), self.group.core.time_ms());
        let offset_ms = self.group.core.calendar().offsets().confirmed_ms;
        let monotonic_ms = millis(self.origin.elapsed());
        let mut term = self.term.lock();
        if term.number != leadership.term {
            let clock = ShardClock::new(applied_ms, monotonic_ms);
            *term = Term { number: leadership.term, clock, has_acted: false };
        }
        term.clock.propose(Readings { monotonic_ms, offset_ms, ..clocks.readings() });
        // Entries of earlier terms may have been applied since the term began.
        term.clock.advance_to(applied_ms);
        if leadership.role == Role::Acting
            && !std::mem::replace(&mut term.has_acted, true)
            && let Some(wall_ms) = clocks.agreed_ms()
            && self.may_have_idled_until(wall_ms)
        {
            term.clock.advance_to(wall_ms);
        }
        term.clock.time_ms()
    }

    /// Returns whether the gap up to `wall_ms` may be idle time under a leader of release 0.2.
    ///
    /// Those leaders write nothing to an idle shard, so its time can be days old during an upgrade.
    /// They do expire data on time. A gap in which nothing is due is therefore safe to close.
    fn may_have_idled_until(&self, wall_ms: u64) -> bool {
        let is_upgrading = self.context.topology().is_some_and(|topology| {
            !features::is_forming(&topology) && !topology.has(Feature::ClockJumps)
        });
        let is_after_gap = |due: Option<u64>| due.is_none_or(|due_ms| due_ms > wall_ms);
        is_upgrading && self.group.core.next_expiry().is_ok_and(is_after_gap)
    }
}

/// Returns the alarm's text. The size is rounded, so that all shards report the same text.
fn describe(skew_ms: i64, is_adjustable: bool) -> String {
    const HOUR_MS: u64 = 60 * 60 * 1000;
    let size = match (skew_ms.unsigned_abs() + HOUR_MS / 2) / HOUR_MS {
        1 => "1 hour".to_owned(),
        hours @ ..48 => format!("{hours} hours"),
        hours => format!("{} days", (hours + 12) / 24),
    };
    let (direction, action) = match skew_ms > 0 {
        true => ("ahead of", ClockAction::Confirm),
        false => ("behind", ClockAction::Reset),
    };
    let last = match (is_adjustable, action) {
        (false, _) => " That command requires `heliograph cluster finish-upgrade` first.",
        (true, ClockAction::Confirm) => " The cluster does so by itself after 24 hours.",
        (true, ClockAction::Reset) => "",
    };
    format!(
        "The wall clock is about {size} {direction} the cluster's date. Expiry has not followed \
         it. If the wall clock is wrong, correct it. If it is right, run \
         `heliograph cluster clock {}`.{last}",
        action.name()
    )
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
