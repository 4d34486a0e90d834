//! Jumps of all wall clocks in the simulated cluster.

use std::time::Duration;

use heliograph_cluster::Node;
use heliograph_cluster_api::{Clock as _, admin::AlarmKind};
use rand::{Rng, SeedableRng, rngs::SmallRng};
use tokio::time::{Instant, sleep};

use super::{SETTLE_TIMEOUT, SHARDS, SimClock, World};

const DAY_MS: i64 = 24 * 60 * 60 * 1000;

/// The offsets that random jumps choose from: the correct time, and times that are far off.
const JUMPS_MS: [i64; 5] = [0, 2 * DAY_MS, 365 * DAY_MS, -2 * DAY_MS, -365 * DAY_MS];

impl World {
    /// Returns a running node.
    pub(crate) fn running_node(&self, index: usize) -> &Node {
        &self.running[index].as_ref().expect("the node should be running").node
    }

    /// Sets the wall clocks of all nodes, running or not, to `offset_ms` from the correct time.
    pub(crate) fn set_clocks(&self, offset_ms: i64) {
        *self.clock_jump_ms.lock() = offset_ms;
    }

    /// Returns the wall clock time of a node without skew.
    pub(crate) fn wall_ms(&self) -> u64 {
        SimClock { origin: self.origin, skew_ms: 0, jump_ms: self.clock_jump_ms.clone() }.wall_ms()
    }

    /// Makes all wall clocks jump at random for `duration`, in the background, and then corrects
    /// them.
    pub(crate) fn jump_clocks_for(&self, duration: Duration) {
        let (jump_ms, mut rng) = (self.clock_jump_ms.clone(), SmallRng::seed_from_u64(self.seed));
        let end = Instant::now() + duration;
        tokio::spawn(async move {
            while Instant::now() < end {
                *jump_ms.lock() = JUMPS_MS[rng.random_range(0..JUMPS_MS.len())];
                sleep(Duration::from_millis(rng.random_range(100..3000))).await;
            }
            *jump_ms.lock() = 0;
        });
    }

    /// Returns the number of active `ClockJump` alarms on all running nodes. The leader of each
    /// shard raises a separate alarm.
    pub(crate) fn clock_alarms(&self) -> usize {
        let alarms =
            self.running.iter().flatten().flat_map(|running| running.node.alarms().list(0));
        alarms.filter(|alarm| alarm.kind == AlarmKind::ClockJump).count()
    }

    /// Waits until every shard has a `ClockJump` alarm if `are_raised` is `true`, or until no shard
    /// has that alarm otherwise.
    pub(crate) async fn wait_for_clock_alarms(&self, are_raised: bool) {
        let (deadline, expected) = (Instant::now() + SETTLE_TIMEOUT, usize::from(SHARDS));
        while self.clock_alarms() != if are_raised { expected } else { 0 } {
            assert!(
                Instant::now() < deadline,
                "timed out with {} active clock alarms",
                self.clock_alarms()
            );
            sleep(Duration::from_millis(100)).await;
        }
        // Wait until each shard's leader has recorded the change of the wall clock in a Raft log
        // entry.
        sleep(Duration::from_secs(2)).await;
    }
}
