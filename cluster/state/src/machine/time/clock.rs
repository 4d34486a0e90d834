//! Computes the values that a leader proposes for shard time.
//!
//! The leader owns a [`ShardClock`] for its term. Shard time advances with the leader's monotonic
//! clock. While shard time is within 1 minute of the wall clock, it runs slightly faster or slower
//! to approach the wall clock. If the wall clock is up to 1 hour ahead and a majority of the nodes
//! agrees, shard time jumps forward to it. A new leader does not know the earlier jumps, so its
//! limit starts at 10 minutes and grows to 1 hour.
//!
//! Shard time never follows a larger jump, because nodes that share a time server can all be wrong
//! at once. The [`crate::machine::Calendar`] records such jumps.

/// The difference between two clocks that counts as a jump. Below this difference, the shard time
/// follows the leader's wall clock, even if other nodes have not confirmed that time.
///
/// 1 minute is more than normal drift (seconds per day) and less than the error of a wrongly set
/// clock (hours or years).
pub const JUMP_THRESHOLD_MS: u64 = 60_000;

/// The largest jump of the wall clock that the shard time follows. One hour covers
/// ordinary clock corrections. It is also short compared with the 30 days for which messages are
/// stored by default.
pub const LARGE_JUMP_THRESHOLD_MS: u64 = 60 * 60 * 1000;

/// The largest gap that a new leader adds to the shard time. It covers an election after the 5
/// minutes for which an idle shard writes no entry. A longer gap is recorded as downtime.
pub(super) const MAX_ELECTION_GAP_MS: u64 = 10 * 60 * 1000;

/// Limits how quickly the shard time is corrected toward the wall clock. The shard's clock runs at
/// most 1/8 faster or slower than real time. Within a Raft term, a difference below
/// [`JUMP_THRESHOLD_MS`] is corrected only by this change of speed.
const SLEW_DIVISOR: u64 = 8;

/// Computes the timestamps that a leader proposes for its shard time during one Raft term.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardClock {
    time_ms: u64,
    monotonic_ms: u64,
    /// `true` until the leader has proposed its first timestamp in this Raft term.
    is_new_term: bool,
    /// The total size of the recent forward jumps of the shard's clock, in milliseconds. This total
    /// is limited, so that the shard does not follow a faulty wall clock that moves far ahead in
    /// many small jumps.
    stepped_ms: u64,
}

/// The readings of the leader's own clocks and of its peers' wall clocks, from which the leader
/// computes the shard's time.
#[derive(Clone, Copy, Debug)]
pub struct ClockReadings<'a> {
    /// The leader's monotonic clock, in milliseconds since an arbitrary fixed point.
    pub monotonic_ms: u64,
    /// The leader's wall clock, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// The estimated current wall clocks of the peers that reported recently.
    pub peers_wall_ms: &'a [u64],
    /// Number of nodes in the cluster, including this node.
    pub node_count: usize,
    /// Number of milliseconds to add to the shard time to get the date. It is the sum of the wall
    /// clock jumps that the shard has accepted as correct.
    pub offset_ms: i64,
}

impl ClockReadings<'_> {
    /// Returns the wall clock time on which a majority of all nodes agrees, to within
    /// [`JUMP_THRESHOLD_MS`].
    pub fn agreed_wall_ms(&self) -> Option<u64> {
        let has_majority = |candidate_ms: &u64| {
            let clocks = self.peers_wall_ms.iter().chain([&self.wall_ms]);
            clocks.filter(|clock| clock.abs_diff(*candidate_ms) < JUMP_THRESHOLD_MS).count() * 2
                > self.node_count
        };
        Some(self.wall_ms)
            .filter(has_majority)
            .or_else(|| Some(median_wall_ms(self)).filter(has_majority))
    }

    /// Returns the wall clock time on which a majority of the reachable nodes agrees, or `None` if
    /// there is no such majority. Unlike `agreed_wall_ms`, it ignores nodes that have not reported
    /// their time.
    pub fn observed_wall_ms(&self) -> Option<u64> {
        Self { node_count: self.peers_wall_ms.len() + 1, ..*self }.agreed_wall_ms()
    }
}

impl ShardClock {
    /// Creates the leader's clock at the start of a Raft term. `time_ms` is the time that the shard
    /// time has reached so far.
    ///
    /// For a new shard, `time_ms` is 0, and the clock starts at the median of the nodes' wall
    /// clocks. This is safe because a new shard has no data that could expire. Starting at the Unix
    /// epoch would be wrong: all messages would expire when the clock later jumped to the real
    /// time.
    pub fn new(time_ms: u64, monotonic_ms: u64) -> Self {
        // Earlier leaders may have used up the limit for forward jumps.
        let stepped_ms = LARGE_JUMP_THRESHOLD_MS - MAX_ELECTION_GAP_MS;
        Self { time_ms, monotonic_ms, is_new_term: true, stepped_ms }
    }

    /// Returns the timestamp that the leader last proposed for the shard time.
    pub fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// Moves this clock forward to `time_ms`. Does nothing if the clock already shows a later time.
    pub fn advance_to(&mut self, time_ms: u64) {
        self.time_ms = self.time_ms.max(time_ms);
    }

    /// Returns the timestamp that the leader should propose now for the shard time. The value never
    /// decreases.
    pub fn propose(&mut self, readings: ClockReadings<'_>) -> u64 {
        let elapsed_ms = readings.monotonic_ms.saturating_sub(self.monotonic_ms);
        self.monotonic_ms = self.monotonic_ms.max(readings.monotonic_ms);
        if self.time_ms == 0 {
            self.time_ms = median_wall_ms(&readings);
            return self.time_ms;
        }
        let is_new_term = std::mem::take(&mut self.is_new_term);
        self.stepped_ms = self.stepped_ms.saturating_sub(elapsed_ms / SLEW_DIVISOR);
        let projected_ms = self.time_ms.saturating_add(elapsed_ms);
        let is_agreed = readings.agreed_wall_ms() == Some(readings.wall_ms);
        let target_ms = readings.wall_ms.saturating_sub_signed(readings.offset_ms);
        let (ahead_ms, behind_ms) =
            (target_ms.saturating_sub(projected_ms), projected_ms.saturating_sub(target_ms));
        let distance_ms = ahead_ms.max(behind_ms);
        // Normally, the shard's clock jumps forward only if it is at least 1 minute behind the wall
        // clock. At the start of a Raft term, it jumps even if the difference is smaller, because a
        // new leader cannot know how long the shard was idle.
        let should_step =
            is_agreed && (ahead_ms >= JUMP_THRESHOLD_MS || is_new_term && ahead_ms > 0);
        self.time_ms = if distance_ms > LARGE_JUMP_THRESHOLD_MS
            || !is_agreed && distance_ms >= JUMP_THRESHOLD_MS
        {
            projected_ms
        } else if should_step && self.stepped_ms + ahead_ms <= LARGE_JUMP_THRESHOLD_MS {
            self.stepped_ms += ahead_ms;
            target_ms
        } else {
            // Shard time never moves backward. If the wall clock is behind, shard time runs slower
            // instead.
            projected_ms + ahead_ms.min(elapsed_ms.div_ceil(SLEW_DIVISOR))
                - behind_ms.min(elapsed_ms / SLEW_DIVISOR)
        };
        self.time_ms
    }
}

/// Returns the median of the leader's and its peers' wall clocks. For an even number of clocks,
/// returns the lower of the two middle values.
fn median_wall_ms(readings: &ClockReadings<'_>) -> u64 {
    let mut clocks = readings.peers_wall_ms.to_vec();
    clocks.push(readings.wall_ms);
    clocks.sort_unstable();
    clocks[(clocks.len() - 1) / 2]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BASE_MS: u64 = 1_000_000_000_000;

    fn readings(monotonic_ms: u64, wall_ms: u64, peers_wall_ms: &[u64]) -> ClockReadings<'_> {
        ClockReadings { monotonic_ms, wall_ms, peers_wall_ms, node_count: 3, offset_ms: 0 }
    }

    /// Returns a clock that has its whole limit for forward jumps, as it does late in a term.
    fn settled_clock(time_ms: u64) -> ShardClock {
        ShardClock { stepped_ms: 0, ..ShardClock::new(time_ms, 0) }
    }

    #[test]
    fn new_leader_follows_only_the_gap_of_an_election() {
        for (gap_ms, step_ms) in
            [(MAX_ELECTION_GAP_MS, MAX_ELECTION_GAP_MS), (MAX_ELECTION_GAP_MS + 1, 0)]
        {
            let (mut clock, wall_ms) = (ShardClock::new(BASE_MS, 0), BASE_MS + gap_ms);
            assert_eq!(clock.propose(readings(0, wall_ms, &[wall_ms])), BASE_MS + step_ms);
        }
    }

    #[test]
    fn advances_with_monotonic_clock() {
        let mut clock = ShardClock::new(BASE_MS, 500);
        assert_eq!(clock.propose(readings(500, BASE_MS, &[])), BASE_MS);
        assert_eq!(clock.propose(readings(1_500, BASE_MS + 1_000, &[])), BASE_MS + 1_000);
    }

    #[test]
    fn advancing_moves_clock_only_forward() {
        let mut clock = ShardClock::new(BASE_MS, 0);
        for time_ms in [BASE_MS + 500, BASE_MS + 100] {
            clock.advance_to(time_ms);
            assert_eq!(clock.time_ms(), BASE_MS + 500);
        }
    }

    #[test]
    fn slews_toward_wall_clock() {
        let mut clock = ShardClock::new(BASE_MS, 0);
        // The wall clock is 100 ms ahead of the shard's clock. After 80 ms, the shard's clock must
        // have gained 1/8 of that elapsed time, which is 10 ms.
        assert_eq!(clock.propose(readings(80, BASE_MS + 180, &[])), BASE_MS + 90);
        for step in 2..=10 {
            clock.propose(readings(80 * step, BASE_MS + 80 * step + 100, &[]));
        }
        assert_eq!(clock.time_ms(), BASE_MS + 900);
        // Set the wall clock back by 10 s. The shard's clock must run slower instead of moving
        // backward.
        assert_eq!(clock.propose(readings(1_600, BASE_MS - 8_400, &[])), BASE_MS + 900 + 700);
    }

    #[test]
    fn new_leader_steps_to_agreed_wall_clock_once() {
        let (mut clock, now) = (ShardClock::new(BASE_MS, 0), BASE_MS + 45_000);
        assert_eq!(clock.propose(readings(1, now, &[now - 20, now + 30])), now);
        // Move the wall clock 4 s ahead. This is not the first proposal of the term, so the shard's
        // clock must not jump. It must only run slightly faster.
        assert_eq!(clock.propose(readings(9, now + 4_008, &[now, now])), now + 9);
        let mut isolated = ShardClock::new(BASE_MS, 0);
        assert_eq!(isolated.propose(readings(8, now, &[])), BASE_MS + 9);
    }

    #[test]
    fn single_wrong_clock_does_not_move_shard_time() {
        let year = 365 * 24 * 3_600_000;
        let mut clock = ShardClock::new(BASE_MS, 0);
        let peers = [BASE_MS + 1_000, BASE_MS + 1_000];
        assert_eq!(clock.propose(readings(1_000, BASE_MS + year, &peers)), BASE_MS + 1_000);
        assert_eq!(clock.propose(readings(2_000, BASE_MS + year, &[])), BASE_MS + 2_000);
        assert_eq!(clock.propose(readings(3_000, BASE_MS - year, &peers)), BASE_MS + 3_000);
    }

    #[test]
    fn majority_steps_time_forward_by_up_to_one_hour() {
        let previous_ms = BASE_MS - LARGE_JUMP_THRESHOLD_MS;
        let mut clock = settled_clock(previous_ms);
        assert_eq!(clock.propose(readings(10, BASE_MS, &[])), previous_ms + 10);
        let two_of_three = [BASE_MS + JUMP_THRESHOLD_MS - 1, 5];
        assert_eq!(clock.propose(readings(20, BASE_MS, &two_of_three)), BASE_MS);
        let mut clock = settled_clock(previous_ms);
        assert_eq!(
            clock.propose(readings(20, BASE_MS, &[BASE_MS + JUMP_THRESHOLD_MS, 5])),
            previous_ms + 20
        );
    }

    #[test]
    fn single_node_cluster_follows_own_clock() {
        let mut clock = settled_clock(BASE_MS - LARGE_JUMP_THRESHOLD_MS);
        assert_eq!(
            clock.propose(ClockReadings { node_count: 1, ..readings(1, BASE_MS, &[]) }),
            BASE_MS
        );
    }

    #[test]
    fn large_jump_of_all_clocks_is_not_followed_at_startup_or_later() {
        for wrong_ms in [BASE_MS + LARGE_JUMP_THRESHOLD_MS + 9_000, BASE_MS * 2, BASE_MS / 2] {
            let mut clock = ShardClock::new(BASE_MS, 0);
            assert_eq!(clock.propose(readings(0, wrong_ms, &[wrong_ms, wrong_ms])), BASE_MS);
            assert_eq!(
                clock.propose(readings(8_000, wrong_ms, &[wrong_ms, wrong_ms])),
                BASE_MS + 8_000
            );
        }
    }

    #[test]
    fn repeated_small_steps_are_capped_at_one_hour() {
        let mut clock = settled_clock(BASE_MS);
        for step in 1..=100 {
            let wall_ms = BASE_MS + step * LARGE_JUMP_THRESHOLD_MS / 3;
            clock.propose(readings(step, wall_ms, &[wall_ms, wall_ms]));
        }
        assert!(clock.time_ms() < BASE_MS + LARGE_JUMP_THRESHOLD_MS + 1_000);
    }

    #[test]
    fn wall_clock_is_followed_at_confirmed_offset() {
        let (mut clock, wall_ms) = (ShardClock::new(BASE_MS, 0), 2 * BASE_MS + 5_000);
        let peers = [wall_ms];
        let readings =
            ClockReadings { offset_ms: BASE_MS.cast_signed(), ..readings(0, wall_ms, &peers) };
        assert_eq!(clock.propose(readings), BASE_MS + 5_000);
    }

    #[test]
    fn leader_with_wrong_clock_reports_peer_time() {
        assert_eq!(readings(0, 2 * BASE_MS, &[BASE_MS, BASE_MS]).agreed_wall_ms(), Some(BASE_MS));
        assert_eq!(readings(0, 2 * BASE_MS, &[BASE_MS]).observed_wall_ms(), None);
        let isolated = readings(0, BASE_MS, &[]);
        assert_eq!((isolated.agreed_wall_ms(), isolated.observed_wall_ms()), (None, Some(BASE_MS)));
    }

    #[test]
    fn new_shard_starts_at_median_wall_clock() {
        let mut clock = ShardClock::new(0, 0);
        assert_eq!(clock.propose(readings(9, u64::MAX, &[BASE_MS, 7])), BASE_MS);
        let mut clock = ShardClock::new(0, 0);
        assert_eq!(clock.propose(readings(9, BASE_MS, &[])), BASE_MS);
    }

    proptest! {
        #[test]
        fn time_without_majority_stays_within_slew_limit(
            steps in prop::collection::vec((0..100_000u64, any::<u64>()), 1..50)
        ) {
            let mut clock = ShardClock::new(BASE_MS, 0);
            let mut monotonic_ms = 0;
            let mut previous_ms = BASE_MS;
            for (elapsed_ms, wall_ms) in steps {
                monotonic_ms += elapsed_ms;
                let time_ms = clock.propose(readings(monotonic_ms, wall_ms, &[]));
                prop_assert!(time_ms >= previous_ms + elapsed_ms - elapsed_ms / SLEW_DIVISOR);
                prop_assert!(time_ms <= previous_ms + elapsed_ms + elapsed_ms.div_ceil(SLEW_DIVISOR));
                previous_ms = time_ms;
            }
        }
    }
}
