//! Jumps of all wall clocks in the simulated cluster.

use std::time::Duration;

use heliograph_cluster::Node;
use heliograph_cluster_api::{Clock as _, admin::AlarmKind};
use heliograph_testkit::eventually;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use tokio::time::{Instant, sleep};

use super::{SETTLE_TIMEOUT, SHARDS, SimClock, World};

const DAY_MS: i64 = 24 * 60 * 60 * 1000;

/// The possible errors of the wall clocks after a random jump, in milliseconds. The value 0 means
/// the correct time.
const JUMPS_MS: [i64; 5] = [0, 2 * DAY_MS, 365 * DAY_MS, -2 * DAY_MS, -365 * DAY_MS];

impl World {
    /// Returns the node with this index. Panics if the node is not running.
    pub(crate) fn running_node(&self, index: usize) -> &Node {
        &self.running[index].as_ref().expect("the node should be running").node
    }

    /// Sets the wall clocks of all nodes, running or not, to `offset_ms` from the correct time.
    pub(crate) fn set_clocks(&self, offset_ms: i64) {
        *self.clock_jump_ms.lock() = offset_ms;
    }

    /// Returns the simulated wall clock time in milliseconds. It includes jumps of all clocks, but
    /// not the small clock error of any single node.
    pub(crate) fn wall_ms(&self) -> u64 {
        SimClock { origin: self.origin, skew_ms: 0, jump_ms: self.clock_jump_ms.clone() }.wall_ms()
    }

    /// Starts a background task that repeatedly sets the wall clocks of all nodes to a random time.
    /// After `duration`, the task sets them to the correct time.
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

    /// Returns the total number of active `ClockJump` alarms on the running nodes. Each shard's
    /// leader raises one such alarm when the wall clock changes by a large amount.
    pub(crate) fn clock_alarms(&self) -> usize {
        let alarms =
            self.running.iter().flatten().flat_map(|running| running.node.alarms().list(0));
        alarms.filter(|alarm| alarm.kind == AlarmKind::ClockJump).count()
    }

    /// If `are_raised` is `true`, waits until every shard reports a jump of the wall clock with a
    /// `ClockJump` alarm. Otherwise, waits until all of these alarms are cleared.
    pub(crate) async fn wait_for_clock_alarms(&self, are_raised: bool) {
        let expected = if are_raised { usize::from(SHARDS) } else { 0 };
        eventually(&format!("{expected} clock alarms are active"), SETTLE_TIMEOUT, async || {
            let active = self.clock_alarms();
            if active == expected { Ok(()) } else { Err(active) }
        })
        .await;
        // Wait until each shard's leader has recorded the change of the wall clock in a Raft log
        // entry.
        sleep(Duration::from_secs(2)).await;
    }
}
