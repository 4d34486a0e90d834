//! The life of a cluster: nodes come and go, lose their disks, and find damage on them.

use std::time::Duration;

use heliograph_cluster::{NodeFailure, model::ShardId};

use crate::{for_each_seed, seeds::seeds_or, simulate, world::World};

/// Few: each moves every group while nodes crash. `.ci/night` runs more of them.
const SEEDS: std::ops::Range<u64> = 0..3;

/// Each shows another moment of a backup. Without the hold on messages between shards, 22 finds a gift given twice.
const BACKUP_SEEDS: std::ops::Range<u64> = 21..24;

#[test]
fn sim_a_fourth_node_joins_and_takes_the_place_of_one_that_leaves() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.grow().await;
            world.send_away(0).await;
            world.run_with_faults(Duration::from_secs(10)).await;
            world.heal_and_settle().await;
            world.forget(0).await;
            world.whole_again().await;
            world.check().await;
        });
    });
}

/// A zone's only other node takes all replicas, two at a time: of 256 shards, each second that a move waits for
/// somebody's next look makes two minutes.
#[test]
fn sim_replicas_with_little_data_move_within_moments() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.all_features().await;
            world.grow().await;
            world.send_away(0).await;
            let began = tokio::time::Instant::now();
            while world.holds_something(0) {
                let took = began.elapsed();
                assert!(took < Duration::from_secs(4), "seed {seed}: five moves take {took:?}");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
    });
}

/// The node loses its disk: empty, it is refused; replaced, it takes its place again.
async fn is_refused_until_replaced(world: &mut World, index: usize, seed: u64) {
    world.crash(index);
    world.lose_disk(index);
    world.boot(index).await;
    let failure = world.failure(index).await;
    assert_eq!(failure, NodeFailure::DiskLost, "seed {seed}");
    world.crash(index);
    world.replace(index).await;
    world.lose_disk(index);
    world.boot(index).await;
    world.all_ready().await;
    world.whole_again().await;
}

#[test]
fn sim_a_lost_disk_is_refused_until_the_node_is_replaced() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.run_with_faults(Duration::from_secs(3)).await;
            world.heal_and_settle().await;
            is_refused_until_replaced(&mut world, 1, seed).await;
            world.check().await;
        });
    });
}

/// Its replicas were to begin anew there, and never will.
#[test]
fn sim_a_node_that_was_to_be_replaced_is_removed_instead() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.grow().await;
            world.run(Duration::from_secs(3)).await;
            world.heal_and_settle().await;
            world.crash(1);
            world.replace(1).await;
            world.send_away(1).await;
            world.forget(1).await;
            world.whole_again().await;
            world.check().await;
        });
    });
}

/// Whoever lost its disk knows the first members alone, and not a leader that came later.
#[test]
fn sim_a_lost_disk_is_refused_where_a_later_node_may_lead_the_registry() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.grow().await;
            world.send_away(0).await;
            world.run_with_faults(Duration::from_secs(3)).await;
            world.heal_and_settle().await;
            world.forget(0).await;
            world.whole_again().await;
            is_refused_until_replaced(&mut world, 1, seed).await;
            world.check().await;
        });
    });
}

/// Node 2 loses what its log held of shard 0, and is ready again.
async fn comes_back_without_a_log(world: &mut World) {
    world.crash(2);
    world.lose_log_of(2, ShardId(0));
    world.boot(2).await;
    world.all_ready().await;
}

#[test]
fn sim_a_damaged_replica_begins_anew() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            // Long enough for checkpoints.
            world.run_with_faults(Duration::from_secs(6)).await;
            world.heal_and_settle().await;
            comes_back_without_a_log(&mut world).await;
            world.renewed(ShardId(0), 2).await;
            world.whole_again().await;
            world.check().await;
        });
    });
}

/// Whoever meets the damage says so, and often: what has begun anew meanwhile is not meant.
#[test]
fn sim_damage_under_a_running_node_mends_each_time() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.run_with_faults(Duration::from_secs(3)).await;
            world.heal_and_settle().await;
            for _ in 0..10 {
                world.find_damage(2);
                tokio::time::sleep(Duration::from_secs(2)).await;
                world.whole_again().await;
                world.all_ready().await;
            }
            world.check().await;
        });
    });
}

/// Ready means that the cluster can do without another node: not before the new replica has a vote.
#[test]
fn sim_a_node_whose_replica_begins_anew_is_ready_once_that_votes() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.run_with_faults(Duration::from_secs(3)).await;
            world.heal_and_settle().await;
            comes_back_without_a_log(&mut world).await;
            world.crash(usize::try_from(seed % 2).unwrap());
            world.led_again().await;
            world.heal_and_settle().await;
            world.check().await;
        });
    });
}

/// Two nodes accept while the third is away; both die, and one of them loses the end of its log. Whoever
/// comes back first, nothing accepted is lost: the others wait for the one that has it.
#[test]
fn sim_who_lost_the_end_of_its_log_decides_nothing() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.crash(2);
            world.run(Duration::from_secs(4)).await;
            world.crash(0);
            world.crash(1);
            world.lose_end_of_log(1);
            world.boot(1).await;
            world.boot(2).await;
            world.waits(Duration::from_secs(20)).await;
            world.heal_and_settle().await;
            world.whole_again().await;
            world.renewed(ShardId(0), 1).await;
            world.check().await;
        });
    });
}

/// A disk that lied about its syncs: the node finds nothing wrong, but its leaders know what it had.
#[test]
fn sim_a_replica_that_lacks_what_it_confirmed_begins_anew() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.run(Duration::from_secs(3)).await;
            world.balanced().await;
            // Who leads goes on leading.
            let follower = (world.leader_of(ShardId(0)) + 1) % world.nodes();
            world.crash(follower);
            world.lose_entries_of(follower, ShardId(0), 2);
            world.boot(follower).await;
            world.heal_and_settle().await;
            world.whole_again().await;
            world.renewed(ShardId(0), follower).await;
            world.check().await;
        });
    });
}

/// What entities of different shards tell each other while a backup is taken is in it once: as told, or as
/// still to be told. A cluster that is made of it goes on from there.
#[test]
fn sim_a_backup_is_one_cut() {
    for_each_seed(seeds_or(BACKUP_SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.all_features().await;
            let backup = world.back_up().await;
            world.adds_up().await;
            for index in 0..world.nodes() {
                world.crash(index);
            }
            let mut restored = World::restored(seed, &backup).await;
            restored.adds_up().await;
            restored.give(Duration::from_secs(2)).await;
            restored.adds_up().await;
        });
    });
}
