//! Replicas that move: nodes that are lost for good.

use std::time::Duration;

use crate::{
    for_each_seed,
    seeds::seeds_or,
    simulate,
    world::{ClusterSpec, World},
};

/// Five nodes cost more than three: few seeds in CI, others with `SIM_SEEDS`.
const SEEDS: std::ops::Range<u64> = 0..3;

#[test]
fn sim_replicas_of_lost_node_are_recreated_elsewhere() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start_with_spec(seed, ClusterSpec::FIVE_NODES).await;
            let lost = usize::try_from(seed).unwrap() % world.node_count();
            // What a lost node has not said it knows stays off until it is replaced.
            world.wait_for_features().await;
            world.kill_permanently(lost);
            world.run_with_faults(Duration::from_secs(20)).await;
            world.heal_and_settle().await;
            world.wait_until_replicated().await;
            world.check().await;
        });
    });
}
