//! Tests for re-creating the replicas of permanently lost nodes.

use std::time::Duration;

use crate::{
    for_each_seed,
    seeds::seeds_or,
    simulate,
    world::{ClusterSpec, World},
};

/// The default seeds. Five nodes are slow to simulate, so CI runs only a few. Set `SIM_SEEDS` for
/// more.
const SEEDS: std::ops::Range<u64> = 0..3;

#[test]
fn sim_replicas_of_lost_node_are_recreated_elsewhere() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start_with_spec(seed, ClusterSpec::FIVE_NODES).await;
            let lost = usize::try_from(seed).unwrap() % world.node_count();
            // Wait for the features first, because a lost node that never announced them would keep
            // them disabled.
            world.wait_for_features().await;
            world.kill_permanently(lost);
            world.run_with_faults(Duration::from_secs(20)).await;
            world.heal_and_settle().await;
            world.wait_until_replicated().await;
            world.check().await;
        });
    });
}
