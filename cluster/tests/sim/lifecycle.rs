//! Tests for adding and removing nodes, lost nodes and disks, corruption and backups.

use std::time::Duration;

use heliograph_cluster::{NodeFailure, model::ShardId};

use crate::{
    for_each_seed,
    seeds::seeds_or,
    simulate,
    world::{ClusterSpec, World},
};

/// The default random seeds. There are only a few, because each run is slow: it moves every Raft
/// group while nodes crash. The nightly CI job runs more seeds.
const SEEDS: std::ops::Range<u64> = 0..3;

/// Random seeds that take the backup at different moments. With seed 22, a money transfer is
/// duplicated if the backup does not pause the messages between shards.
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

/// Replica moves must not wait for a periodic check. A node receives two replicas at a time, so
/// with 256 shards each second of delay per move adds two minutes.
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
                    "seed {seed}: five moves should take under 4 s, took {elapsed:?}"
                );
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
    });
}

/// Wipes a node's disk and checks that the node is rejected until the operator replaces it.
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

/// Checks that a node can be removed while its replicas wait to be copied again from their leaders.
/// In this test, that copying never happens.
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

/// Checks that a node that lost its disk is rejected even after the cluster's members have changed.
/// Such a node knows only the initial members, which may not include the current leader.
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

/// Restarts node 2 without its log for shard 0, and waits until it is ready.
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
            // Run traffic long enough for the nodes to write checkpoints of their state to disk.
            world.run_with_faults(Duration::from_secs(6)).await;
            world.heal_and_settle().await;
            restart_without_log(&mut world).await;
            world.wait_for_reseed(ShardId(0), 2).await;
            world.wait_until_replicated().await;
            world.check().await;
        });
    });
}

/// Checks that a running node repairs corruption that is reported several times. An outdated report
/// must not affect a replica that was already copied again from the leader.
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

/// Checks that a node is not ready until its re-created replica is a Raft voter again. A ready node
/// tells operators that the cluster can survive the loss of another node.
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

/// Two nodes accept messages while the third is down. Both crash, and one loses the end of its log.
/// The other nodes must wait for the node with the complete log, so that no accepted message is
/// lost.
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

/// Checks that a replica is copied again from the leader after its disk lost writes that it had
/// reported as synced. The node cannot detect the loss, but the leader knows how far the replica's
/// log reached before.
#[test]
fn sim_replica_that_lost_acknowledged_entries_is_reseeded() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.run(Duration::from_secs(3)).await;
            world.wait_until_balanced().await;
            // Crash a follower so that the leader stays the same.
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

/// Checks that a backup contains each message that one shard sent to another exactly once, either
/// as delivered or as pending. A cluster restored from the backup must continue from that state.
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

#[test]
fn sim_replicas_of_lost_node_are_recreated_elsewhere() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start_with_spec(seed, ClusterSpec::FIVE_NODES).await;
            let lost = usize::try_from(seed).unwrap() % world.node_count();
            // Wait until all cluster features are enabled before killing the node. Features stay
            // disabled if a node is lost before it has announced support for them.
            world.wait_for_features().await;
            world.kill_permanently(lost);
            world.run_with_faults(Duration::from_secs(20)).await;
            world.heal_and_settle().await;
            world.wait_until_replicated().await;
            world.check().await;
        });
    });
}
