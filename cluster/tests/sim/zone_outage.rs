//! Tests for the wait before the replicas of a whole zone are replaced, with six nodes in three
//! zones. A single node is replaced after 10 s, and a zone after 60 s.

use std::time::Duration;

use heliograph_cluster::{NodeId, model::ShardId};
use heliograph_cluster_api::admin::{ClusterStatus, DesiredState};
use heliograph_testkit::{eventually, secs};
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    for_each_seed,
    leader_zones::{SIX_NODES, preferring, wait_for_leaders_in},
    seeds::seeds_or,
    simulate,
    world::{ClusterSpec, World, node_id},
};

const SPEC: ClusterSpec = ClusterSpec { replace_after: Duration::from_secs(10), ..SIX_NODES };
/// The indexes of the nodes in zone a.
const ZONE_A: [usize; 2] = [0, 3];
/// The indexes of the nodes in zone c.
const ZONE_C: [usize; 2] = [2, 5];

/// Starts a cluster whose leaders are in zone a.
async fn start(seed: u64) -> World {
    let mut world = World::start_with_spec(seed, SPEC).await;
    world.apply(&preferring(6, &["a"])).await;
    world.converge().await;
    wait_for_leaders_in(&world, "a").await;
    world
}

/// Returns the nodes that should host each group, in ascending order.
fn hosts(world: &World) -> Vec<Vec<NodeId>> {
    let mut hosts = Vec::from_iter(world.topology().placements().map(|(_, it)| it.target_nodes()));
    for nodes in &mut hosts {
        nodes.sort_unstable();
    }
    hosts
}

fn explains_wait(status: &ClusterStatus) -> bool {
    let expected = r#"zone "c" has an outage, so the replicas of nodes 3, 6 are not replaced for"#;
    status.reasons.iter().any(|reason| reason.starts_with(expected))
}

#[test]
#[ignore = "slow"]
fn sim_zone_that_returns_in_time_keeps_its_replicas() {
    for_each_seed(seeds_or(0..1), |seed| {
        simulate(seed, |seed| async move {
            let mut world = start(seed).await;
            let before = hosts(&world);
            world.crash(ZONE_C[0]);
            sleep(secs(5)).await;
            world.crash(ZONE_C[1]);
            sleep(secs(25)).await;
            assert!(explains_wait(&world.status(0).await));
            assert_eq!(hosts(&world), before);
            // The second node has been silent for much longer than a single node may be.
            world.start_node(ZONE_C[0]).await;
            sleep(secs(6)).await;
            world.start_node(ZONE_C[1]).await;
            world.wait_until_ready().await;
            sleep(secs(12)).await;
            assert_eq!(hosts(&world), before);
            assert!(!explains_wait(&world.status(0).await));
            world.assert_no_reseeds();
        });
    });
}

#[test]
#[ignore = "slow"]
fn sim_zone_is_replaced_late_despite_new_leader_and_regains_its_replicas() {
    simulate(0, |seed| async move {
        let mut world = start(seed).await;
        let (before, failed_at) = (hosts(&world), Instant::now());
        for index in ZONE_C {
            world.crash(index);
        }
        world.apply(&preferring(6, &["b"])).await;
        wait_for_leaders_in(&world, "b").await;
        sleep_until(failed_at + secs(55)).await;
        assert_eq!(hosts(&world), before);
        // The new metadata leader must not start the wait again.
        eventually("the replicas are replaced", secs(15), async || {
            !ZONE_C.iter().any(|index| world.has_replicas(*index))
        })
        .await;
        world.run(secs(2)).await;
        world.heal_and_settle().await;
        world.wait_until_replicated().await;
        world.check().await;
    });
}

#[test]
#[ignore = "slow"]
fn sim_zone_that_only_the_metadata_leader_cannot_reach_is_never_replaced() {
    simulate(0, |seed| async move {
        let world = start(seed).await;
        let before = hosts(&world);
        for (a, c) in ZONE_A.into_iter().flat_map(|a| ZONE_C.map(|c| (a, c))) {
            world.fabric.partition(node_id(a), node_id(c));
        }
        sleep(secs(70)).await;
        assert_eq!(hosts(&world), before);
    });
}

#[test]
#[ignore = "slow"]
fn sim_removal_of_a_lost_zone_does_not_wait() {
    simulate(0, |seed| async move {
        let mut world = start(seed).await;
        let failed_at = Instant::now();
        for index in ZONE_C {
            world.kill_permanently(index);
        }
        world.wait_for_status(0, explains_wait).await;
        world.apply(&DesiredState { nodes: Some([1, 2, 4, 5].into()), ..Default::default() }).await;
        world.converge().await;
        assert!(failed_at.elapsed() < secs(40), "{:?}", failed_at.elapsed());
        assert_eq!(world.topology().members.len(), 4);
    });
}

#[test]
#[ignore = "slow"]
fn sim_shard_splits_and_node_joins_while_a_zone_is_down() {
    for_each_seed(seeds_or(0..2), |seed| {
        simulate(seed, |seed| async move {
            let mut world = start(seed).await;
            for index in ZONE_C {
                world.crash(index);
            }
            world.run(secs(2)).await;
            world.wait_for_status(0, explains_wait).await;
            world.split(world.shard_of_first_mailbox()).await;
            world.add_node().await;
            let child = world.topology().replicas(ShardId(4));
            assert!(ZONE_C.iter().any(|index| child.contains(&node_id(*index))), "{child:?}");
            world.heal_and_settle().await;
            world.wait_until_replicated().await;
            world.check().await;
        });
    });
}
