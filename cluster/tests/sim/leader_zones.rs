//! Tests for the preferred leader zones, with six nodes in three zones.

use std::time::Duration;

use heliograph_cluster::model::ShardId;
use heliograph_cluster_api::admin::{AdminCommand, AdminOutcome, DesiredState};
use heliograph_testkit::{eventually, secs};
use heliograph_transport::Distance;
use tokio::time::{Instant, sleep};

use crate::{
    for_each_seed,
    seeds::seeds_or,
    simulate,
    world::{ClusterSpec, World},
};

/// Six nodes in the three zones of `Distance::three_regions`.
pub(crate) const SIX_NODES: ClusterSpec =
    ClusterSpec { zones: &["a", "b", "c", "a", "b", "c"], ..ClusterSpec::THREE_NODES };
/// Time in which the leaders must reach a zone. It includes the wait for stable nodes.
const LEADER_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns a desired state with the nodes 1 to `nodes` and the given leader zones.
pub(crate) fn preferring(nodes: u16, zones: &[&str]) -> DesiredState {
    DesiredState {
        nodes: Some((1..=nodes).collect()),
        leader_zones: Some(zones.iter().map(|zone| (*zone).to_owned()).collect()),
        ..DesiredState::default()
    }
}

/// Waits until all groups, including the metadata group, have their leader in `zone`. Returns the
/// number of shards that each node leads.
pub(crate) async fn wait_for_leaders_in(world: &World, zone: &str) -> Vec<usize> {
    let observer = (0..world.node_count()).find(|index| world.is_up(*index)).unwrap();
    eventually("all leaders are in the zone", LEADER_TIMEOUT, async || {
        let status = world.status(observer).await;
        let leaders = Vec::from_iter(status.groups.iter().map(|group| group.leader));
        let is_in_zone = |leader: &Option<u16>| {
            status.nodes.iter().any(|node| Some(node.id) == *leader && node.zone == zone)
        };
        if !leaders.iter().all(is_in_zone) {
            return Err(leaders);
        }
        let count = |id: u16| leaders[1..].iter().filter(|leader| **leader == Some(id)).count();
        Ok(status.nodes.iter().map(|node| count(node.id)).collect())
    })
    .await
}

#[test]
#[ignore = "slow"]
fn sim_leaders_follow_the_zones_through_drain_failure_and_split() {
    for_each_seed(seeds_or(0..1), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start_with_spec(seed, SIX_NODES).await;
            for (a, b, distance) in Distance::three_regions() {
                world.fabric.set_distance(a, b, distance);
            }
            // Zone b is the second choice although zone a is nearer.
            world.apply(&preferring(6, &["c", "b"])).await;
            world.converge().await;
            assert_eq!(wait_for_leaders_in(&world, "c").await, [0, 0, 2, 0, 0, 2]);
            let version = world.topology().version;

            world.stop(2).await;
            world.stop(5).await;
            assert_eq!(wait_for_leaders_in(&world, "b").await, [0, 2, 0, 0, 2, 0]);
            world.heal_and_settle().await;
            wait_for_leaders_in(&world, "c").await;

            world.crash(2);
            world.crash(5);
            assert_eq!(wait_for_leaders_in(&world, "b").await, [0, 2, 0, 0, 2, 0]);
            sleep(secs(15)).await;
            assert_eq!(world.topology().version, version, "failures must not change any target");
            world.heal_and_settle().await;

            world.split(ShardId(0)).await;
            assert_eq!(wait_for_leaders_in(&world, "c").await.iter().sum::<usize>(), 5);
        });
    });
}

#[test]
#[ignore = "slow"]
fn sim_replicas_move_into_the_leader_zone_if_there_are_more_zones_than_replicas() {
    simulate(0, |seed| async move {
        let spec = ClusterSpec { zones: &["a", "b", "c", "d", "e", "e"], ..SIX_NODES };
        let mut world = World::start_with_spec(seed, spec).await;
        let scenario = async |world: &mut World| {
            world.apply(&preferring(6, &["typo", "d"])).await;
            wait_for_leaders_in(world, "d").await;
        };
        world.with_traffic(secs(3), scenario).await;
        let desired = world.status(0).await.desired.unwrap();
        assert!(!desired.converged);
        assert!(desired.waiting[0].starts_with(r#"leader zone "typo" has no node"#), "{desired:?}");
        world.apply(&preferring(6, &["d"])).await;
        world.converge().await;
        world.heal_and_settle().await;
        world.check().await;
    });
}

#[test]
fn sim_new_cluster_starts_with_its_leader_zones() {
    simulate(0, |seed| async move {
        let mut world = World::start_waiting(seed, 3).await;
        let zones = Some((1..).zip(["a", "b", "c"].map(str::to_owned)).collect());
        let initial = DesiredState { zones, ..preferring(3, &["c", "b"]) };
        eventually("the cluster exists", LEADER_TIMEOUT, async || {
            let command = AdminCommand::Init { initial: initial.clone() };
            let outcome = world.node(0).admin().execute(command, Instant::now() + secs(10)).await;
            outcome == Ok(AdminOutcome::Done)
        })
        .await;
        let topology = world.topology();
        assert_eq!(topology.leader_zones(), ["c", "b"]);
        for (_, placement) in topology.placements() {
            assert_eq!(Vec::from_iter(placement.target.iter().map(|it| it.node.0)), [3, 2, 1]);
        }
        world.wait_until_ready().await;
        wait_for_leaders_in(&world, "c").await;
    });
}
