//! Tests for adding and removing nodes, for the permanent loss of a node or a disk, for corrupt
//! data, and for backups.

use std::time::Duration;

use heliograph_cluster::{JoinRejection, NodeFailure, model::ShardId};
use heliograph_testkit::{eventually, secs};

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
#[ignore = "slow"]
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

/// Checks that each move of a replica to another node starts immediately, without waiting for a
/// timer. A node receives only two replicas at a time. With 256 shards, a delay of 1 s per move
/// would therefore add 2 minutes in total.
#[test]
fn sim_small_replicas_move_within_seconds() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.add_node().await;
            world.start_removal(0).await;
            eventually("five replicas have moved", secs(4), async || !world.has_replicas(0)).await;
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
#[ignore = "slow"]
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

/// After a mistaken replacement, the old replicas may be needed for a quorum.
#[test]
fn sim_join_token_does_not_admit_the_disk_that_it_replaces() {
    simulate(0, |seed| async move {
        let mut world = World::start(seed).await;
        world.wait_until_replicated().await;
        world.crash(1);
        world.replace_node(1).await;
        world.start_node(1).await;
        let failure = world.wait_for_failure(1).await;
        assert_eq!(failure, NodeFailure::JoinRejected(JoinRejection::DiskReplaced));
    });
}

/// Checks that an obsolete replica without applied entries does not block its successor.
#[test]
fn sim_replaced_replica_that_applied_nothing_is_deleted() {
    simulate(0, |seed| async move {
        let mut world = World::start(seed).await;
        world.crash(1);
        world.replace_node(1).await;
        world.wipe_disk(1);
        world.add_empty_replica(1, ShardId(0));
        world.start_node(1).await;
        world.wait_until_ready().await;
        world.wait_until_replicated().await;
        world.check_all_replicas().await;
    });
}

/// Checks that a node can be removed while its replicas wait to be copied again from their leaders.
/// In this test, that copying never happens.
#[test]
#[ignore = "slow"]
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
#[ignore = "slow"]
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
#[ignore = "slow"]
fn sim_corrupt_replica_is_reseeded() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            // Send messages for 6 s, so that every node has saved its applied state to disk before
            // the test deletes a Raft log.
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
#[ignore = "slow"]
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

/// Checks that a node that had to copy a replica again from the leader reports ready only after
/// that replica is a Raft voter. Operators rely on readiness to know that the cluster can survive
/// the loss of another node.
#[test]
#[ignore = "slow"]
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

/// Checks that a replica that lost the end of its Raft log does not help to elect a leader.
///
/// Nodes 0 and 1 accept messages while node 2 is down. Both crash, and node 1 loses the end of its
/// log. Nodes 1 and 2 must then wait for node 0, which has the only complete log. Otherwise
/// accepted messages would be lost.
#[test]
#[ignore = "slow"]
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

/// Checks that a replica is copied again from the leader if its disk has lost Raft log entries that
/// were already synced. The affected node cannot detect this loss. The leader detects it, because
/// it remembers the last entry that the replica confirmed.
#[test]
#[ignore = "slow"]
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

/// Checks that a backup neither loses nor duplicates messages that are on their way from one shard
/// to another. Each such message must be in the backup once, as delivered or as pending. A cluster
/// that is restored from the backup must deliver the pending messages.
#[test]
#[ignore = "slow"]
fn sim_backup_is_consistent_across_shards() {
    for_each_seed(seeds_or(BACKUP_SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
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
#[ignore = "slow"]
fn sim_replicas_of_lost_node_are_recreated_elsewhere() {
    for_each_seed(seeds_or(SEEDS), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start_with_spec(seed, ClusterSpec::FIVE_NODES).await;
            let lost = usize::try_from(seed).unwrap() % world.node_count();
            world.kill_permanently(lost);
            world.run_with_faults(Duration::from_secs(20)).await;
            world.heal_and_settle().await;
            world.wait_until_replicated().await;
            world.check().await;
        });
    });
}
