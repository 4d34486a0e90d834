//! The life of a cluster: nodes come and go, lose their disks, and find damage on them.

use std::time::Duration;

use heliograph_cluster::{NodeFailure, model::ShardId};

use crate::{for_each_seed, seeds::seeds_or, simulate, world::World};

/// Few: each moves every group while nodes crash. `.ci/night` runs more of them.
const SEEDS: std::ops::Range<u64> = 0..3;

/// Each shows another moment of a backup. Without the hold on messages between shards, 22 finds a gift given twice.
const BACKUP_SEEDS: std::ops::Range<u64> = 21..24;

#[test]
fn sim_new_node_joins_and_replaces_leaving_node() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.add_node().await;
            world.start_removal(0).await;
            world.run_with_faults(Duration::from_secs(10)).await;
            world.heal_and_settle().await;
            world.finish_removal(0).await;
            world.wait_until_replicated().await;
            world.check().await;
        });
    });
}

/// A zone's only other node takes all replicas, two at a time: of 256 shards, each second that a move waits for
/// somebody's next look makes two minutes.
#[test]
fn sim_small_replicas_move_within_seconds() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.wait_for_features().await;
            world.add_node().await;
            world.start_removal(0).await;
            let start = tokio::time::Instant::now();
            while world.has_replicas(0) {
                let elapsed = start.elapsed();
                assert!(
                    elapsed < Duration::from_secs(4),
                    "seed {seed}: five moves take {elapsed:?}"
                );
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
    });
}

/// The node loses its disk: empty, it is refused; replaced, it takes its place again.
async fn assert_rejected_until_replaced(world: &mut World, index: usize, seed: u64) {
    world.crash(index);
    world.wipe_disk(index);
    world.start_node(index).await;
    let failure = world.wait_for_failure(index).await;
    assert_eq!(failure, NodeFailure::DiskLost, "seed {seed}");
    world.crash(index);
    world.replace_node(index).await;
    world.wipe_disk(index);
    world.start_node(index).await;
    world.wait_until_ready().await;
    world.wait_until_replicated().await;
}

#[test]
fn sim_node_with_lost_disk_is_rejected_until_replaced() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.run_with_faults(Duration::from_secs(3)).await;
            world.heal_and_settle().await;
            assert_rejected_until_replaced(&mut world, 1, seed).await;
            world.check().await;
        });
    });
}

/// Its replicas were to begin anew there, and never will.
#[test]
fn sim_node_awaiting_replacement_can_be_removed() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.add_node().await;
            world.run(Duration::from_secs(3)).await;
            world.heal_and_settle().await;
            world.crash(1);
            world.replace_node(1).await;
            world.start_removal(1).await;
            world.finish_removal(1).await;
            world.wait_until_replicated().await;
            world.check().await;
        });
    });
}

/// Whoever lost its disk knows the first members alone, and not a leader that came later.
#[test]
fn sim_node_with_lost_disk_is_rejected_after_membership_change() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.add_node().await;
            world.start_removal(0).await;
            world.run_with_faults(Duration::from_secs(3)).await;
            world.heal_and_settle().await;
            world.finish_removal(0).await;
            world.wait_until_replicated().await;
            assert_rejected_until_replaced(&mut world, 1, seed).await;
            world.check().await;
        });
    });
}

/// Node 2 loses what its log held of shard 0, and is ready again.
async fn restart_without_log(world: &mut World) {
    world.crash(2);
    world.delete_shard_log(2, ShardId(0));
    world.start_node(2).await;
    world.wait_until_ready().await;
}

#[test]
fn sim_corrupt_replica_is_reseeded() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            // Long enough for checkpoints.
            world.run_with_faults(Duration::from_secs(6)).await;
            world.heal_and_settle().await;
            restart_without_log(&mut world).await;
            world.wait_for_reseed(ShardId(0), 2).await;
            world.wait_until_replicated().await;
            world.check().await;
        });
    });
}

/// Whoever meets the damage says so, and often: what has begun anew meanwhile is not meant.
#[test]
fn sim_repeated_corruption_on_running_node_is_repaired() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.run_with_faults(Duration::from_secs(3)).await;
            world.heal_and_settle().await;
            for _ in 0..10 {
                world.inject_log_corruption(2);
                tokio::time::sleep(Duration::from_secs(2)).await;
                world.wait_until_replicated().await;
                world.wait_until_ready().await;
            }
            world.check().await;
        });
    });
}

/// Ready means that the cluster can do without another node: not before the new replica has a vote.
#[test]
fn sim_node_is_ready_only_after_reseeded_replica_votes() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.run_with_faults(Duration::from_secs(3)).await;
            world.heal_and_settle().await;
            restart_without_log(&mut world).await;
            world.crash(usize::try_from(seed % 2).unwrap());
            world.wait_for_leaders().await;
            world.heal_and_settle().await;
            world.check().await;
        });
    });
}

/// Two nodes accept while the third is away; both die, and one of them loses the end of its log. Whoever
/// comes back first, nothing accepted is lost: the others wait for the one that has it.
#[test]
fn sim_replica_with_truncated_log_does_not_vote() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.crash(2);
            world.run(Duration::from_secs(4)).await;
            world.crash(0);
            world.crash(1);
            world.corrupt_log_tail(1);
            world.start_node(1).await;
            world.start_node(2).await;
            world.assert_unavailable_for(Duration::from_secs(20)).await;
            world.heal_and_settle().await;
            world.wait_until_replicated().await;
            world.wait_for_reseed(ShardId(0), 1).await;
            world.check().await;
        });
    });
}

/// A disk that lied about its syncs: the node finds nothing wrong, but its leaders know what it had.
#[test]
fn sim_replica_that_lost_acknowledged_entries_is_reseeded() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.run(Duration::from_secs(3)).await;
            world.wait_until_balanced().await;
            // Who leads goes on leading.
            let follower = (world.leader_of(ShardId(0)) + 1) % world.node_count();
            world.crash(follower);
            world.truncate_log_silently(follower, ShardId(0), 2);
            world.start_node(follower).await;
            world.heal_and_settle().await;
            world.wait_until_replicated().await;
            world.wait_for_reseed(ShardId(0), follower).await;
            world.check().await;
        });
    });
}

/// What entities of different shards tell each other while a backup is taken is in it once: as told, or as
/// still to be told. A cluster that is made of it goes on from there.
#[test]
fn sim_backup_is_consistent_across_shards() {
    for_each_seed(seeds_or(BACKUP_SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.wait_for_features().await;
            let backup = world.back_up().await;
            world.check_balances().await;
            for index in 0..world.node_count() {
                world.crash(index);
            }
            let mut restored = World::from_backup(seed, &backup).await;
            restored.check_balances().await;
            restored.run_transfers(Duration::from_secs(2)).await;
            restored.check_balances().await;
        });
    });
}
