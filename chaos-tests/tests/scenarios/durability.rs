//! Power cuts: what was accepted is there afterwards, on every replica.
//!
//! `HELIOGRAPH_CHAOS_SEED` repeats a run's decisions, `HELIOGRAPH_CHAOS_ROUNDS` makes it longer.

use std::time::Duration;

use anyhow::Result;
use heliograph_chaos_tests::{
    checker::Expectation, cluster::ClusterOptions, faults::UnsyncedWrites, history::Fault,
    scenario::Scenario, workload::WorkloadConfig,
};
use rand::Rng as _;

use crate::support::{RunParams, assert_passed};

/// Nothing is promised while there is no majority; what is asked is that it goes on afterwards.
const EXPECTATION: Expectation =
    Expectation::three_nodes(Duration::from_secs(60), Duration::from_secs(15));

/// What makes syncs take the time a disk takes.
const SLOW_SYNC_RULE: &str = "sync * delay=12";

/// One power cut of one node, then one of all nodes at once, in each round: what each leaves of what
/// was not synced is decided by chance.
#[tokio::test(flavor = "multi_thread")]
async fn accepted_messages_survive_power_cuts_on_all_replicas() -> Result<()> {
    let mut run = RunParams::from_env(1);
    let mut scenario = Scenario::start(
        ClusterOptions::three_nodes_with_faulty_disks("power", run.seed),
        WorkloadConfig::light(),
    )
    .await?;
    // Syncs as slow as a real disk's: a cut finds writes that wait for one.
    for node in [1, 2, 3] {
        scenario.cluster.disk(node)?.set_rules(SLOW_SYNC_RULE)?;
    }
    for _ in 0..run.rounds {
        for nodes in [vec![run.rng.random_range(1..=3)], vec![1, 2, 3]] {
            // Any moment: also between two checkpoints, in a snapshot, at the roll of a segment.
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
    // Nobody has read yet: all that was accepted is to be found on every replica.
    scenario.compare_replicas().await?;
    let (verdict, report) = scenario.finish(&EXPECTATION).await?;
    assert_passed(&verdict, &report)
}
