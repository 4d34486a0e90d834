//! Tests for a cluster in three regions, whose round-trip times are 30, 80 and 150 ms.

use std::time::Duration;

use heliograph_cluster::model::ShardId;
use heliograph_testkit::secs;
use heliograph_transport::Distance;
use rand::RngExt;
use tokio::time::sleep;

use crate::{
    for_each_seed,
    seeds::seeds_or,
    simulate,
    world::{ClusterSpec, World},
};

const REGIONS: [&str; 3] = ["a", "b", "c"];
const THREE_NODES: ClusterSpec = ClusterSpec { zones: &REGIONS, ..ClusterSpec::THREE_NODES };
const SIX_NODES: ClusterSpec =
    ClusterSpec { zones: &["a", "b", "c", "a", "b", "c"], ..ClusterSpec::THREE_NODES };

/// The longest time for which the loss of a region may stall a send in another region. The
/// stall is longest if the first candidate has an older log, so that the second one must campaign.
const MAX_FAILOVER_STALL: Duration = Duration::from_millis(3100);
/// The same limit for a cut link, which takes longer to tell from the loss of a region.
const MAX_CUT_STALL: Duration = Duration::from_millis(3500);
/// The longest time that a send may take during a leadership transfer.
const MAX_TRANSFER_STALL: Duration = Duration::from_millis(1500);

/// The region and the term of a group's leader.
type Leader = (&'static str, u64);

/// The choices that a seed makes. Any 18 consecutive seeds cover all combinations.
#[derive(Clone, Copy, Debug)]
struct Case {
    seed: u64,
    /// The region that fails, or the region that still reaches both ends of a cut link.
    region: &'static str,
    has_six_nodes: bool,
    leader_zones: &'static [&'static str],
}

impl Case {
    fn of(seed: u64) -> Self {
        let leader_zones: [&[&str]; 3] = [&["a", "b"], &[], &["c", "b"]];
        Self {
            seed,
            region: REGIONS[(seed % 3) as usize],
            has_six_nodes: seed / 3 % 2 == 1,
            leader_zones: leader_zones[(seed / 6 % 3) as usize],
        }
    }

    async fn start(self) -> World {
        let spec = if self.has_six_nodes { SIX_NODES } else { THREE_NODES };
        World::start_in_regions(self.seed, spec, Distance::three_regions(), self.leader_zones).await
    }

    fn assert_stall(self, event: &str, stall: Duration, limit: Duration) {
        println!("{self:?}: {event} stalled sends for {stall:?}");
        assert!(stall <= limit, "{self:?}: {event} stalled sends for {stall:?}");
    }

    /// Checks that each group whose leader was in a region for which `is_affected` holds has had at
    /// most `limit` elections, and that the other groups have had none.
    fn assert_elections(
        self,
        (before, after): (&[Leader], &[Leader]),
        is_affected: impl Fn(&str) -> bool,
        limit: u64,
    ) {
        for ((region, old_term), (_, new_term)) in before.iter().zip(after) {
            let limit = if is_affected(region) { limit } else { 0 };
            assert!(new_term - old_term <= limit, "{self:?}: from {before:?} to {after:?}");
        }
    }
}

/// Returns each group's leader, with the metadata group last.
async fn leaders(world: &World, index: usize) -> Vec<Leader> {
    let mut leaders = world.shard_leaders();
    leaders.push(world.metadata_leader(index).await);
    leaders
}

/// Lets the traffic start, and ends at a random moment between two heartbeats.
async fn warm_up(world: &mut World) {
    sleep(Duration::from_millis(world.rng.random_range(1000..1500))).await;
}

async fn finish(mut world: World) {
    world.receive_probes(0).await;
    world.heal_and_settle().await;
    world.check().await;
    world.assert_no_reseeds();
}

#[derive(Clone, Copy, PartialEq)]
enum Outage {
    /// The region's nodes keep running, and reach only each other.
    Isolation,
    /// The region's nodes also crash. No other node sees their connections close.
    Loss,
}

async fn fail_and_return(case: Case, outage: Outage) {
    let mut world = case.start().await;
    let (failed, survivors) = world.split_at_region(case.region);
    let before = leaders(&world, survivors[0]).await;
    let is_affected = |region: &str| region == case.region;
    let scenario = async |world: &mut World| {
        warm_up(world).await;
        world.cut_between(&failed, &survivors);
        let crashed = if outage == Outage::Loss { &failed[..] } else { &[] };
        crashed.iter().for_each(|index| world.crash(*index));
        let stall = world.longest_stall(&survivors, secs(4)).await;
        case.assert_stall("the outage", stall, MAX_FAILOVER_STALL);
        world.receive_probes(survivors[0]).await;
        sleep(secs(4)).await;

        // A second election may move a leader to the next preferred zone.
        let during = leaders(world, survivors[0]).await;
        case.assert_elections((&before, &during), is_affected, 2);
        if let Some(next) = case.leader_zones.iter().find(|zone| **zone != case.region) {
            let shards = world.shard_leaders();
            assert!(shards.iter().all(|(zone, _)| zone == next), "{case:?}: {shards:?}");
        }

        world.fabric.heal();
        for index in crashed {
            world.start_node(*index).await;
        }
        let stall = world.longest_stall(&survivors, secs(8)).await;
        case.assert_stall("the return", stall, MAX_TRANSFER_STALL);
        if !case.leader_zones.is_empty() {
            sleep(secs(15)).await;
            let now = world.shard_leaders();
            assert_eq!(now, during[..now.len()], "{case:?}: the region is not stable yet");
        }
        world.wait_for_preferred_leaders(secs(20)).await;
        case.assert_elections((&before, &leaders(world, survivors[0]).await), is_affected, 3);
    };
    world.with_traffic(secs(14), scenario).await;
    finish(world).await;
}

/// Isolates a region for 3 s at a time, with pauses in which leaders could return to it.
async fn come_and_go(case: Case) {
    let mut world = case.start().await;
    let (flapping, others) = world.split_at_region(case.region);
    let before = leaders(&world, others[0]).await;
    let scenario = async |world: &mut World| {
        warm_up(world).await;
        for _ in 0..5 {
            world.cut_between(&flapping, &others);
            let stall = world.longest_stall(&others, secs(3)).await;
            case.assert_stall("a repeated outage", stall, MAX_FAILOVER_STALL);
            world.fabric.heal();
            world.check_leases_exclusive(secs(9)).await;
        }
        // Without leader zones, the leaders return once, because one failure is not yet flapping.
        let limit = if case.leader_zones.is_empty() { 3 } else { 2 };
        let after = leaders(world, others[0]).await;
        case.assert_elections((&before, &after), |region| region == case.region, limit);
    };
    world.with_traffic(secs(16), scenario).await;
    finish(world).await;
}

/// Cuts the link between the two regions other than `case.region`.
async fn cut_link(case: Case) {
    let mut world = case.start().await;
    let ends = REGIONS.iter().filter(|region| **region != case.region);
    let ends: Vec<_> = ends.map(|region| world.split_at_region(region).0).collect();
    let all = Vec::from_iter(0..world.node_count());
    let before = leaders(&world, 0).await;
    let is_affected = |region: &str| region != case.region;
    let scenario = async |world: &mut World| {
        warm_up(world).await;
        world.cut_between(&ends[0], &ends[1]);
        let stall = world.longest_stall(&all, secs(4)).await;
        case.assert_stall("the cut", stall, MAX_CUT_STALL);
        world.receive_probes(ends[0][0]).await;

        // Wait for longer than leaders stay away from a region after one failure.
        sleep(secs(45)).await;
        let stall = world.longest_stall(&all, secs(1)).await;
        case.assert_stall("the lasting cut", stall, secs(1));
        world.receive_probes(ends[1][0]).await;
        for end in &ends {
            assert_eq!(world.node(end[0]).not_ready_reason(), None, "{case:?}");
            world.set_leader_zones(end[0], case.leader_zones).await;
        }
        let during = leaders(world, ends[0][0]).await;
        assert!(during.iter().all(|(region, _)| *region == case.region), "{case:?}: {during:?}");
        case.assert_elections((&before, &during), is_affected, 1);

        world.fabric.heal();
        world.wait_for_preferred_leaders(secs(45)).await;
        case.assert_elections((&before, &world.shard_leaders()), is_affected, 2);
    };
    world.with_traffic(secs(8), scenario).await;
    finish(world).await;
}

/// With seed 43, a new leader must send a snapshot to the only other survivor.
#[test]
#[ignore = "slow"]
fn sim_lost_region_stalls_sends_for_about_three_seconds() {
    for_each_seed(seeds_or([0, 1, 2, 3, 9, 14, 16, 43]), |seed| {
        simulate(seed, |seed| fail_and_return(Case::of(seed), Outage::Loss));
    });
}

#[test]
#[ignore = "slow"]
fn sim_isolated_region_stalls_sends_for_about_three_seconds() {
    for_each_seed(seeds_or([4, 6, 17]), |seed| {
        simulate(seed, |seed| fail_and_return(Case::of(seed), Outage::Isolation));
    });
}

#[test]
#[ignore = "slow"]
fn sim_region_that_comes_and_goes_does_not_attract_leaders() {
    for_each_seed(seeds_or([0, 10]), |seed| simulate(seed, |seed| come_and_go(Case::of(seed))));
}

#[test]
#[ignore = "slow"]
fn sim_cut_link_moves_leaders_once_and_all_regions_are_served() {
    for_each_seed(seeds_or([0, 1, 2, 9, 16]), |seed| {
        simulate(seed, |seed| cut_link(Case::of(seed)));
    });
}

#[test]
#[ignore = "takes about 30 minutes of CPU time; run by .ci/night"]
fn nightly_sim_regions_fail_in_every_combination() {
    for_each_seed(seeds_or(18..72), |seed| {
        let case = Case::of(seed);
        simulate(seed, |_| fail_and_return(case, Outage::Loss));
        simulate(seed, |_| fail_and_return(case, Outage::Isolation));
        simulate(seed, |_| come_and_go(case));
        simulate(seed, |_| cut_link(case));
    });
}

/// The only region that reaches both others is drained, so the leaders cannot move there.
#[test]
fn sim_node_that_cannot_reach_a_leader_is_not_ready() {
    simulate(0, |seed| async move {
        let world = Case::of(seed).start().await;
        world.node(2).drain(secs(5)).await;
        world.cut_between(&[0], &[1]);
        sleep(secs(7)).await;
        assert!(world.shard_leaders().iter().all(|(region, _)| *region == "a"));
        assert_eq!(world.node(0).not_ready_reason(), None);
        assert!(world.node(1).not_ready_reason().is_some());
    });
}

#[test]
#[ignore = "slow"]
fn sim_leaders_return_at_once_after_a_planned_restart() {
    simulate(0, |seed| async move {
        let mut world = Case::of(seed).start().await;
        for _ in 0..3 {
            let before = world.shard_leaders();
            world.stop(0).await;
            world.start_node(0).await;
            world.wait_until_ready().await;
            world.wait_for_preferred_leaders(secs(7)).await;
            Case::of(seed).assert_elections((&before, &world.shard_leaders()), |_| true, 3);
        }
    });
}

/// A Raft heartbeat is skipped after a recent entry, so occasional sends are the hardest case.
#[test]
#[ignore = "slow"]
fn sim_distant_leader_never_loses_its_lease() {
    for_each_seed([150, 240, 300], |round_trip_ms| {
        simulate(round_trip_ms, |seed| async move {
            let round_trip = Duration::from_millis(round_trip_ms);
            let distance = Distance { round_trip, jitter: round_trip / 50, loss_probability: 0.0 };
            let distances = Distance::three_regions().map(|(one, other, _)| (one, other, distance));
            let world = World::start_in_regions(seed, THREE_NODES, distances, &[]).await;
            let watch_leases = async {
                for _ in 0..4000 {
                    for shard in (0..world.shard_count()).map(ShardId) {
                        let has_lease = world.replicas(shard).iter().any(|it| it.fence().is_some());
                        assert!(has_lease, "{shard:?} lost its lease at {round_trip:?}");
                    }
                    sleep(Duration::from_millis(5)).await;
                }
            };
            tokio::join!(biased; watch_leases, world.longest_stall(&[0], secs(15)));
        });
    });
}
