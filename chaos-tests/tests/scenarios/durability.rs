//! Tests that accepted messages survive power cuts on every replica.
//!
//! Set `HELIOGRAPH_CHAOS_SEED` to repeat a run's random choices, and `HELIOGRAPH_CHAOS_ROUNDS` to
//! run longer.

use std::time::Duration;

use anyhow::Result;
use heliograph_chaos_tests::{
    checker::Expectation, cluster::ClusterOptions, faults::UnsyncedWrites, history::Fault,
    scenario::Scenario, workload::WorkloadConfig,
};
use rand::RngExt as _;

use crate::support::{RunParams, assert_passed};

/// Availability is not required without a quorum, but traffic must resume once the quorum is back.
const EXPECTATION: Expectation =
    Expectation::three_nodes(Duration::from_secs(60), Duration::from_secs(15));

/// Fault rule that delays each sync by 12 ms, like a real disk.
const SLOW_SYNC_RULE: &str = "sync * delay=12";

/// Each round cuts the power to one node and then to all nodes. The fate of unsynced writes is
/// chosen at random.
#[tokio::test(flavor = "multi_thread")]
async fn accepted_messages_survive_power_cuts_on_all_replicas() -> Result<()> {
    let mut run = RunParams::from_env(1);
    let mut scenario = Scenario::start(
        ClusterOptions::three_nodes_with_faulty_disks("power", run.seed),
        WorkloadConfig::light(),
    )
    .await?;
    // Slow syncs make it likely that a power cut hits writes that are not yet synced.
    for node in [1, 2, 3] {
        scenario.cluster.disk(node)?.set_rules(SLOW_SYNC_RULE)?;
    }
    for _ in 0..run.rounds {
        for nodes in [vec![run.rng.random_range(1..=3)], vec![1, 2, 3]] {
            // Cut the power after a random delay. The power cut may then happen between
            // checkpoints, during a snapshot, or while the log switches to a new segment.
            scenario.run_traffic(Duration::from_millis(run.rng.random_range(500..4000))).await?;
            let unsynced = UnsyncedWrites::ALL[run.rng.random_range(0..UnsyncedWrites::ALL.len())];
            let seed = run.rng.random();
            let cut = Fault::PowerCut { nodes: nodes.clone(), unsynced, seed };
            eprintln!("{cut:?}");
            scenario.inject(cut).await?;
            scenario.inject(Fault::Restart { nodes }).await?;
        }
    }
    scenario.run_traffic(Duration::from_secs(1)).await?;
    // No message has been read yet, so every replica must hold all accepted messages.
    scenario.compare_replicas().await?;
    let (verdict, report) = scenario.finish(&EXPECTATION).await?;
    assert_passed(&verdict, &report)
}
