//! Shard splits under traffic, with crashes, partitions, lost disks and backups.

use std::time::Duration;

use heliograph_cluster::model::ShardId;
use heliograph_testkit::eventually;
use tokio::time::Instant;

use crate::{
    for_each_seed,
    seeds::seeds_or,
    simulate,
    world::{ClusterSpec, World},
};

#[test]
#[ignore = "slow"]
fn sim_splits_survive_faults_at_every_step() {
    for_each_seed(seeds_or(0..2), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            let before = world.shard_count();
            world.run_with_splits_and_faults(Duration::from_secs(15)).await;
            world.heal_and_settle().await;
            world.wait_for_splits().await;
            world.check().await;
            world.assert_no_reseeds();
            assert!(world.shard_count() > before, "seed {seed}: no shard was split");
        });
    });
}

#[test]
#[ignore = "slow"]
fn sim_split_survives_loss_of_a_disk() {
    for_each_seed(seeds_or(0..1), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.run(Duration::from_secs(2)).await;
            let before = world.shard_count();
            let _splits = world.split_in_background(before + 1);
            let deadline = Instant::now() + Duration::from_secs(60);
            while world.shard_count() == before {
                assert!(Instant::now() < deadline, "seed {seed}: no split was committed");
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            tokio::time::sleep(Duration::from_millis(seed % 20)).await;
            let lost = (seed % 3) as usize;
            world.crash(lost);
            world.wipe_disk(lost);
            world.replace_node(lost).await;
            world.heal_and_settle().await;
            world.wait_for_splits().await;
            world.wait_until_replicated().await;
            world.check().await;
        });
    });
}

#[test]
#[ignore = "slow"]
fn sim_backup_during_splits_is_consistent() {
    for_each_seed(seeds_or(0..1), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            let before = world.shard_count();
            let splits = world.split_in_background(before + 4);
            let backup = world.back_up().await;
            splits.abort();
            world.check_balances().await;
            for index in 0..world.node_count() {
                world.crash(index);
            }
            let mut restored = World::from_backup(seed, &backup).await;
            restored.check_balances().await;
            let count = restored.shard_count();
            let splits = restored.split_in_background(count + 1);
            restored.run_transfers(Duration::from_secs(2)).await;
            splits.await.unwrap();
            restored.wait_for_splits().await;
            restored.check_balances().await;
            assert!(restored.shard_count() > count);
        });
    });
}

#[test]
#[ignore = "slow"]
fn sim_shards_split_automatically_until_every_node_leads_one() {
    for_each_seed(seeds_or(0..1), |seed| {
        simulate(seed, |seed| async move {
            let spec = ClusterSpec { splits_automatically: true, ..ClusterSpec::FIVE_NODES };
            let mut world = World::start_with_spec(seed, spec).await;
            world.add_node().await;
            world.run(Duration::from_secs(5)).await;
            world.heal_and_settle().await;
            eventually("there is a shard for each node", Duration::from_secs(120), async || {
                world.shard_count() >= 6
            })
            .await;
            world.wait_for_splits().await;
            world.wait_until_replicated().await;
            world.wait_until_balanced().await;
            world.check().await;
            assert_eq!(world.shard_count(), 6);
        });
    });
}

/// A disk image from before a split has no trace of the child. The node must not start the child's
/// replica empty under its old Raft id, because that replica has already voted.
#[test]
#[ignore = "slow"]
fn sim_disk_restored_from_before_a_split_reseeds_the_child() {
    for_each_seed(seeds_or(0..1), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.send_all(0, 0..3).await;
            world.crash(1);
            let image = world.snapshot_disk(1);
            world.start_node(1).await;
            world.wait_until_ready().await;
            let child = ShardId(world.shard_count());
            world.split_in_background(child.0 + 1).await.unwrap();
            world.wait_for_splits().await;
            world.send_all(0, 3..10).await;
            world.crash(1);
            world.restore_disk(1, image);
            world.start_node(1).await;
            world.wait_for_reseed(child, 1).await;
            world.wait_until_reseeded().await;
            assert_eq!(world.receive_all(1).await, Vec::from_iter(0..10));
        });
    });
}
