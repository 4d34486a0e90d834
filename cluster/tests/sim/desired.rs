//! Tests for converging on a desired state under traffic.

use std::{collections::BTreeSet, time::Duration};

use heliograph_cluster::MemberState;
use heliograph_cluster_api::admin::{
    AdminError, DesiredState, DesiredStateError, Scope, ScopeError,
};
use heliograph_testkit::{eventually, secs};
use tokio::time::{Instant, sleep};

use crate::{
    for_each_seed,
    seeds::seeds_or,
    simulate,
    world::{ClusterSpec, World, node_id},
};

/// The default seed. The nightly CI job runs more.
const SEEDS: [u64; 1] = [0];
/// The longest time for which a planned change may leave a shard without a leader.
const MAX_LEADER_GAP: Duration = Duration::from_secs(1);

const ONE_NODE: ClusterSpec = ClusterSpec { zones: &[""], ..ClusterSpec::THREE_NODES };
const SEVEN_NODES: ClusterSpec = ClusterSpec { zones: &[""; 7], ..ClusterSpec::THREE_NODES };

fn state(replicas: u8, nodes: impl IntoIterator<Item = u16>) -> DesiredState {
    let nodes = Some(nodes.into_iter().collect());
    DesiredState { replicas: Some(replicas), nodes, ..DesiredState::default() }
}

/// Waits for convergence, and checks that all shards stayed available and that every group has
/// `voters` voters.
async fn converge_on(world: &mut World, voters: usize) {
    let gap = world.converge().await;
    assert!(gap < MAX_LEADER_GAP, "a shard had no leader for {gap:?}");
    eventually("every group has its voters", secs(10), async || {
        let counts = world.voter_counts();
        if counts.iter().all(|count| *count == voters) { Ok(()) } else { Err(counts) }
    })
    .await;
}

fn members(world: &World) -> Vec<u16> {
    let ids = BTreeSet::from_iter(world.topology().members.iter().map(|member| member.id.0));
    ids.into_iter().collect()
}

async fn wait_until_leaving(world: &World, index: usize) {
    eventually("the node is leaving", secs(30), async || {
        world.topology().member(node_id(index)).unwrap().state == MemberState::Leaving
    })
    .await;
}

/// Applies `desired` with the confirmation that the cluster asks for.
async fn lower_to_one_replica(world: &mut World, desired: DesiredState) {
    let index = usize::from(*desired.nodes.as_ref().unwrap().first().unwrap() - 1);
    let rejection = world.try_apply(index, &desired).await.unwrap_err();
    let AdminError::DesiredState(DesiredStateError::SingleReplicaUnconfirmed { plan, .. }) =
        rejection
    else {
        panic!("{rejection}");
    };
    world.apply(&DesiredState { confirm_single_replica: Some(plan), ..desired }).await;
}

/// Grows a single node to 3 and 5 replicas, and shrinks the cluster to a different single node.
async fn grow_and_shrink(world: &mut World) {
    world.apply(&state(3, 1..=3)).await;
    world.add_node().await;
    sleep(secs(3)).await;
    assert!(world.voter_counts().iter().all(|count| *count == 1), "a second voter is premature");
    world.add_node().await;
    converge_on(world, 3).await;
    world.apply(&state(5, 1..=5)).await;
    world.add_node().await;
    world.add_node().await;
    converge_on(world, 5).await;
    world.apply(&state(3, [2, 4, 5])).await;
    converge_on(world, 3).await;
    lower_to_one_replica(world, state(1, [4])).await;
    converge_on(world, 1).await;
    assert_eq!(members(world), [4]);
}

#[test]
#[ignore = "slow"]
fn sim_blobs_follow_replica_count_from_one_to_five_and_back() {
    simulate(0, |seed| async move {
        let mut world = World::start_with_spec(seed, ONE_NODE).await;
        world.store_unread_blobs().await;
        let blobs = world.blob_ids();
        grow_and_shrink(&mut world).await;
        world.check_blobs_repaired(&blobs).await;
    });
}

#[test]
#[ignore = "takes about a minute; run by .ci/night"]
fn nightly_sim_replica_count_changes_under_traffic() {
    for_each_seed(seeds_or(0..8), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start_with_spec(seed, ONE_NODE).await;
            world.with_traffic(secs(25), grow_and_shrink).await;
            world.heal_and_settle().await;
            world.check().await;
        });
    });
}

#[test]
#[ignore = "slow"]
fn sim_seven_nodes_shrink_to_three_without_metadata_leader_and_dead_node() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start_with_spec(seed, SEVEN_NODES).await;
            let leader = world.status(0).await.groups[0].leader.unwrap();
            let mut others = Vec::from_iter((1..=7).filter(|node| *node != leader));
            others.rotate_left(usize::try_from(seed % 6).unwrap());
            world.kill_permanently(usize::from(others[0]) - 1);
            let wanted = state(3, others[3..].iter().copied());
            let scenario = async |world: &mut World| {
                world.apply(&wanted).await;
                converge_on(world, 3).await;
            };
            world.with_traffic(secs(4), scenario).await;
            world.heal_and_settle().await;
            assert_eq!(members(&world), Vec::from_iter(wanted.nodes.unwrap()));
            world.check().await;
        });
    });
}

#[test]
#[ignore = "slow"]
fn sim_scale_down_survives_partition_and_change_of_mind() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start_with_spec(seed, SEVEN_NODES).await;
            let scenario = async |world: &mut World| {
                world.apply(&state(3, 1..=3)).await;
                wait_until_leaving(world, 6).await;
                sleep(Duration::from_millis(200 + seed % 10 * 100)).await;
                // Separate the nodes that stay from the nodes that leave.
                for (staying, leaving) in (0..3).flat_map(|a| (3..7).map(move |b| (a, b))) {
                    world.fabric.partition(node_id(staying), node_id(leaving));
                }
                world.check_leases_exclusive(secs(2)).await;
                world.fabric.heal();
                world.apply(&state(3, [1, 6, 7])).await;
                world.converge().await;
            };
            world.with_traffic(secs(5), scenario).await;
            world.heal_and_settle().await;
            assert_eq!(members(&world), [1, 6, 7]);
            world.check().await;
        });
    });
}

#[test]
#[ignore = "takes about a minute; run by .ci/night"]
fn nightly_sim_scale_down_survives_random_faults() {
    for_each_seed(seeds_or(0..20), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start_with_spec(seed, SEVEN_NODES).await;
            world.apply(&state(3, [2, 5, 7])).await;
            world.run_with_faults(secs(10)).await;
            world.heal_and_settle().await;
            world.converge().await;
            assert_eq!(members(&world), [2, 5, 7]);
            world.check().await;
        });
    });
}

#[test]
fn sim_unwanted_node_stays_in_service_until_its_successor_joins() {
    simulate(0, |seed| async move {
        let mut world = World::start(seed).await;
        world.apply(&state(3, [1, 2, 4])).await;
        sleep(secs(5)).await;
        assert_eq!(world.node(2).not_ready_reason(), None);
        let waiting = world.status(0).await.desired.unwrap().waiting;
        let expected = [
            "node 4 must start and join",
            "no node starts to leave until enough desired nodes are ready (2 of 3)",
            "node 3 must leave (5 replicas left to move)",
        ];
        assert_eq!(waiting, expected);
        world.add_node().await;
        converge_on(&mut world, 3).await;
        assert_eq!(members(&world), [1, 2, 4]);
    });
}

#[test]
fn sim_replicas_spread_over_zones_that_are_introduced_later() {
    simulate(0, |seed| async move {
        let spec = ClusterSpec { zones: &[""; 5], ..ClusterSpec::THREE_NODES };
        let mut world = World::start_with_spec(seed, spec).await;
        let zones = (1..).zip(["a", "a", "b", "b", "c"].map(str::to_owned)).collect();
        world.apply(&DesiredState { zones: Some(zones), ..state(3, 1..=5) }).await;
        world.converge().await;
        let topology = world.topology();
        for shard in &topology.shards {
            let zones = shard.voters.iter().map(|voter| &topology.member(voter.node).unwrap().zone);
            assert_eq!(BTreeSet::from_iter(zones).len(), 3, "{shard:?}");
        }
    });
}

#[test]
#[ignore = "slow"]
fn sim_shards_keep_a_leader_while_rebalancing_moves_the_leaders_replica() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.apply(&state(3, 1..=9)).await;
            for _ in 4..=9 {
                world.add_node().await;
            }
            let shards = Vec::from_iter(world.topology().shards());
            let mut last_led = vec![Instant::now(); shards.len()];
            for _ in 0..2000 {
                for (shard, last_led) in shards.iter().zip(&mut last_led) {
                    let replicas = world.replicas(*shard);
                    let leases =
                        replicas.iter().filter(|replica| replica.fence().is_some()).count();
                    assert!(leases <= 1, "seed {seed}: {shard:?} has {leases} leaders");
                    if leases == 1 {
                        *last_led = Instant::now();
                    }
                    assert!(last_led.elapsed() < MAX_LEADER_GAP, "seed {seed}: {shard:?}");
                }
                sleep(Duration::from_millis(10)).await;
            }
            assert!((3..9).all(|index| world.has_replicas(index)));
        });
    });
}

#[test]
fn sim_range_with_a_running_node_cannot_be_removed() {
    simulate(0, |seed| async move {
        let mut world = World::start_with_spec(seed, ClusterSpec::FIVE_NODES).await;
        let [east, west] = ["1-4", "5-9"].map(|range| range.parse().unwrap());
        let document = |ranges: &[(&str, _)], removed: &[_]| {
            let scope = Scope {
                name: "east".to_owned(),
                ranges: ranges.iter().map(|(name, range)| ((*name).to_owned(), *range)).collect(),
                owner_generation: Some(1),
                removed_ranges: removed.iter().copied().collect(),
            };
            DesiredState { scope: Some(scope), ..DesiredState::default() }
        };
        world.try_apply(0, &document(&[("east", east), ("west", west)], &[])).await.unwrap();
        let removal = document(&[("east", east)], &[west]);
        let rejection = AdminError::DesiredState(ScopeError::RemovesRunningNode(5).into());
        assert_eq!(world.try_apply(0, &removal).await.unwrap_err(), rejection);
        world.kill_permanently(4);
        sleep(secs(5)).await;
        world.try_apply(0, &removal).await.unwrap();
    });
}
