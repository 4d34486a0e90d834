//! Shard time, as its leader proposes it.
//!
//! The leader owns a [`ShardClock`] for its term. Shard time runs with the leader's monotonic clock
//! and leans towards the wall clock while they are less than a minute apart. It follows a forward
//! step of up to an hour if a majority of the nodes agrees. It never follows a larger jump, because
//! nodes that share a time server are wrong together. The [`super::Calendar`] records such jumps.

/// Up to this difference the leader's wall clock is followed without asking anybody. A minute:
/// unsynchronised clocks drift by seconds a day, while mistakes are of hours and years.
pub const JUMP_MS: u64 = 60_000;

/// Shard time does not follow a jump of the wall clock that is larger than this. One hour covers
/// restarts and ordinary corrections, and is short compared with the default retention of 30 days.
pub const LARGE_JUMP_MS: u64 = 60 * 60 * 1000;

/// Shard time behind the wall clock catches up by this part of the time that passes (1/8), so
/// that time has no leaps below [`JUMP_MS`] within a term; ahead of it, it runs slower by the same part.
const SLEW_DIVISOR: u64 = 8;

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardClock {
    time_ms: u64,
    monotonic_ms: u64,
    /// Whether nothing was proposed in this term.
    is_new: bool,
    /// The sum of recent steps. Limiting the sum stops a clock that runs away in small steps.
    stepped_ms: u64,
}

/// What a leader knows of the time.
#[derive(Clone, Copy, Debug)]
pub struct Readings<'a> {
    /// The leader's monotonic clock, milliseconds since any fixed point.
    pub monotonic_ms: u64,
    /// The leader's wall clock, milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// The peers' wall clocks, as of now: of those heard of lately.
    pub peers_wall_ms: &'a [u64],
    /// How many nodes the cluster has, this one included.
    pub nodes: usize,
    /// The shard's confirmed date minus its shard time, in milliseconds.
    pub offset_ms: i64,
}

impl Readings<'_> {
    /// Returns the wall clock time that a majority of all nodes has, to within [`JUMP_MS`].
    pub fn agreed_wall_ms(&self) -> Option<u64> {
        let has_majority = |candidate_ms: &u64| {
            let clocks = self.peers_wall_ms.iter().chain([&self.wall_ms]);
            clocks.filter(|clock| clock.abs_diff(*candidate_ms) < JUMP_MS).count() * 2 > self.nodes
        };
        Some(self.wall_ms).filter(has_majority).or_else(|| Some(median(self)).filter(has_majority))
    }

    /// Returns the wall clock time that a majority of the reachable nodes has.
    pub fn observed_wall_ms(&self) -> Option<u64> {
        Self { nodes: self.peers_wall_ms.len() + 1, ..*self }.agreed_wall_ms()
    }
}

impl ShardClock {
    /// At the start of a term, from the shard time applied so far. A new shard has none (0): it
    /// begins at the median of the wall clocks known, since nothing waits yet that could expire,
    /// and messages accepted at the epoch would all be due at the first jump.
    pub fn new(time_ms: u64, monotonic_ms: u64) -> Self {
        Self { time_ms, monotonic_ms, is_new: true, stepped_ms: 0 }
    }

    /// The time last proposed.
    pub fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// Moves the time forward to `time_ms`, unless it is already later.
    pub fn advance_to(&mut self, time_ms: u64) {
        self.time_ms = self.time_ms.max(time_ms);
    }

    /// The time to propose now; never less than before.
    pub fn propose(&mut self, readings: Readings<'_>) -> u64 {
        let elapsed = readings.monotonic_ms.saturating_sub(self.monotonic_ms);
        self.monotonic_ms = self.monotonic_ms.max(readings.monotonic_ms);
        if self.time_ms == 0 {
            self.time_ms = median(&readings);
            return self.time_ms;
        }
        let is_new = std::mem::take(&mut self.is_new);
        self.stepped_ms = self.stepped_ms.saturating_sub(elapsed / SLEW_DIVISOR);
        let run = self.time_ms.saturating_add(elapsed);
        let is_agreed = readings.agreed_wall_ms() == Some(readings.wall_ms);
        let target = readings.wall_ms.saturating_sub_signed(readings.offset_ms);
        let (ahead, behind) = (target.saturating_sub(run), run.saturating_sub(target));
        let distance = ahead.max(behind);
        // A new leader also steps by less than a minute: it does not know how long the shard idled.
        let wants_step = is_agreed && (ahead >= JUMP_MS || is_new && ahead > 0);
        self.time_ms = if distance > LARGE_JUMP_MS || !is_agreed && distance >= JUMP_MS {
            run
        } else if wants_step && self.stepped_ms + ahead <= LARGE_JUMP_MS {
            self.stepped_ms += ahead;
            target
        } else {
            // Time never goes back: a wall clock that is behind is met by running slower.
            run + ahead.min(elapsed.div_ceil(SLEW_DIVISOR)) - behind.min(elapsed / SLEW_DIVISOR)
        };
        self.time_ms
    }
}

/// The lower median of the wall clocks known.
fn median(readings: &Readings<'_>) -> u64 {
    let mut clocks = readings.peers_wall_ms.to_vec();
    clocks.push(readings.wall_ms);
    clocks.sort_unstable();
    clocks[(clocks.len() - 1) / 2]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOON: u64 = 1_000_000_000_000;

    fn readings(monotonic_ms: u64, wall_ms: u64, peers_wall_ms: &[u64]) -> Readings<'_> {
        Readings { monotonic_ms, wall_ms, peers_wall_ms, nodes: 3, offset_ms: 0 }
    }

    #[test]
    fn runs_with_the_monotonic_clock() {
        let mut clock = ShardClock::new(NOON, 500);
        assert_eq!(clock.propose(readings(500, NOON, &[])), NOON);
        assert_eq!(clock.propose(readings(1_500, NOON + 1_000, &[])), NOON + 1_000);
    }

    #[test]
    fn leans_towards_the_wall_clock() {
        let mut clock = ShardClock::new(NOON, 0);
        // The wall clock is 100 ms ahead: met at an eighth of what passes.
        assert_eq!(clock.propose(readings(80, NOON + 180, &[])), NOON + 90);
        for step in 2..=10 {
            clock.propose(readings(80 * step, NOON + 80 * step + 100, &[]));
        }
        assert_eq!(clock.time_ms(), NOON + 900);
        // Then it is set back 10 s: shard time runs slower.
        assert_eq!(clock.propose(readings(1_600, NOON - 8_400, &[])), NOON + 900 + 700);
    }

    #[test]
    fn a_new_leader_of_an_idle_shard_knows_the_time() {
        let (mut clock, now) = (ShardClock::new(NOON, 0), NOON + 45_000);
        assert_eq!(clock.propose(readings(1, now, &[now - 20, now + 30])), now);
        // From then on there are no leaps.
        assert_eq!(clock.propose(readings(9, now + 4_008, &[now, now])), now + 9);
        let mut alone = ShardClock::new(NOON, 0);
        assert_eq!(alone.propose(readings(8, now, &[])), NOON + 9);
    }

    #[test]
    fn one_wrong_clock_moves_nothing() {
        let year = 365 * 24 * 3_600_000;
        let mut clock = ShardClock::new(NOON, 0);
        let peers = [NOON + 1_000, NOON + 1_000];
        assert_eq!(clock.propose(readings(1_000, NOON + year, &peers)), NOON + 1_000);
        assert_eq!(clock.propose(readings(2_000, NOON + year, &[])), NOON + 2_000);
        assert_eq!(clock.propose(readings(3_000, NOON - year, &peers)), NOON + 3_000);
    }

    #[test]
    fn majority_moves_time_on_by_up_to_an_hour() {
        let before = NOON - LARGE_JUMP_MS;
        let mut clock = ShardClock::new(before, 0);
        assert_eq!(clock.propose(readings(10, NOON, &[])), before + 10);
        let two_of_three = [NOON + JUMP_MS - 1, 5];
        assert_eq!(clock.propose(readings(20, NOON, &two_of_three)), NOON);
        let mut clock = ShardClock::new(before, 0);
        assert_eq!(clock.propose(readings(20, NOON, &[NOON + JUMP_MS, 5])), before + 20);
    }

    #[test]
    fn node_alone_is_its_own_majority() {
        let mut clock = ShardClock::new(NOON - LARGE_JUMP_MS, 0);
        assert_eq!(clock.propose(Readings { nodes: 1, ..readings(1, NOON, &[]) }), NOON);
    }

    #[test]
    fn large_jump_of_all_clocks_is_not_followed_at_startup_or_later() {
        for wrong in [NOON + LARGE_JUMP_MS + 9_000, NOON * 2, NOON / 2] {
            let mut clock = ShardClock::new(NOON, 0);
            assert_eq!(clock.propose(readings(0, wrong, &[wrong, wrong])), NOON);
            assert_eq!(clock.propose(readings(8_000, wrong, &[wrong, wrong])), NOON + 8_000);
        }
    }

    #[test]
    fn clocks_that_run_away_in_small_steps_are_followed_for_an_hour_at_most() {
        let mut clock = ShardClock::new(NOON, 0);
        for step in 1..=100 {
            let wall_ms = NOON + step * LARGE_JUMP_MS / 3;
            clock.propose(readings(step, wall_ms, &[wall_ms, wall_ms]));
        }
        assert!(clock.time_ms() < NOON + LARGE_JUMP_MS + 1_000);
    }

    #[test]
    fn wall_clock_is_followed_at_the_confirmed_offset() {
        let (mut clock, wall_ms) = (ShardClock::new(NOON, 0), 2 * NOON + 5_000);
        let peers = [wall_ms];
        let readings = Readings { offset_ms: NOON.cast_signed(), ..readings(0, wall_ms, &peers) };
        assert_eq!(clock.propose(readings), NOON + 5_000);
    }

    #[test]
    fn leader_with_a_wrong_clock_reports_the_time_of_its_peers() {
        assert_eq!(readings(0, 2 * NOON, &[NOON, NOON]).agreed_wall_ms(), Some(NOON));
        assert_eq!(readings(0, 2 * NOON, &[NOON]).observed_wall_ms(), None);
        let alone = readings(0, NOON, &[]);
        assert_eq!((alone.agreed_wall_ms(), alone.observed_wall_ms()), (None, Some(NOON)));
    }

    #[test]
    fn new_shard_begins_at_the_median() {
        let mut clock = ShardClock::new(0, 0);
        assert_eq!(clock.propose(readings(9, u64::MAX, &[NOON, 7])), NOON);
        let mut clock = ShardClock::new(0, 0);
        assert_eq!(clock.propose(readings(9, NOON, &[])), NOON);
    }

    proptest! {
        #[test]
        fn never_goes_back_nor_leaps_alone(
            steps in prop::collection::vec((0..100_000u64, any::<u64>()), 1..50)
        ) {
            let mut clock = ShardClock::new(NOON, 0);
            let mut monotonic_ms = 0;
            let mut before = NOON;
            for (elapsed, wall_ms) in steps {
                monotonic_ms += elapsed;
                let time_ms = clock.propose(readings(monotonic_ms, wall_ms, &[]));
                prop_assert!(time_ms >= before + elapsed - elapsed / SLEW_DIVISOR);
                prop_assert!(time_ms <= before + elapsed + elapsed.div_ceil(SLEW_DIVISOR));
                before = time_ms;
            }
        }
    }
}
