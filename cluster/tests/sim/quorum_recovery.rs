//! Quorum recovery during a shard split, after a disk replacement, and after operator errors.

use std::time::Duration;

use heliograph_cluster::model::ShardId;
use heliograph_cluster_api::admin::{AlarmKind, DesiredState};
use heliograph_storage::GroupId;
use tokio::time::sleep;

use crate::{
    for_each_seed,
    seeds::seeds_or,
    simulate,
    world::{ClusterSpec, DiskSnapshot, World, add_seeds},
};

const METADATA: GroupId = GroupId(0);
/// The number of messages that all replicas have before the split. Some of them are large.
const MESSAGES: usize = 40;

fn group_of(shard: ShardId) -> GroupId {
    GroupId(u32::from(shard.0) + 1)
}

/// Starts a cluster with waiting messages, and returns a shard whose split moves some of them.
async fn start(seed: u64, spec: ClusterSpec) -> (World, ShardId) {
    let mut world = World::start_with_spec(seed, spec).await;
    // `DiskSnapshot::with_lagging` cannot undo a checkpoint.
    world.configure = |config| {
        let never = Duration::from_secs(3600);
        (config.checkpoint.max_age, config.checkpoint.max_snapshot_age) = (never, never);
        config.key_rotation_interval = never;
    };
    for index in 0..world.node_count() {
        world.crash(index);
        world.start_node(index).await;
    }
    world.wait_until_ready().await;
    let parent = world.shard_with_mailbox_in_upper_half().await;
    world.send_all(0, 0..MESSAGES).await;
    sleep(Duration::from_secs(5)).await;
    (world, parent)
}

/// Splits `parent`, and returns the survivors' disks after each step that has changed their logs.
/// Stops recording if the replicas of `watched` start to move.
async fn record_split(
    world: &World,
    [parent, watched]: [ShardId; 2],
    survivors: &[usize],
) -> Vec<Vec<DiskSnapshot>> {
    let groups = [METADATA, group_of(parent), group_of(ShardId(world.shard_count()))];
    let (mut stages, mut previous) = (Vec::new(), Vec::new());
    let record = async {
        while world.topology().placement(watched).unwrap().is_settled() {
            let progress = survivors.iter().map(|index| world.log_progress(*index, groups));
            let progress = Vec::from_iter(progress);
            if std::mem::replace(&mut previous, progress) != previous {
                stages.push(survivors.iter().map(|index| world.snapshot_disk(*index)).collect());
            }
            sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        biased; // A fixed polling order keeps the simulation deterministic.
        () = record => {}
        () = async { world.split(parent).await; sleep(Duration::from_secs(1)).await } => {}
    }
    stages
}

/// Recovers the cluster from these disks. Checks that no message is missing, and that the shard of
/// the first mailbox can be split.
async fn recover_and_verify(world: &mut World, survivors: &[usize], disks: Vec<DiskSnapshot>) {
    (0..world.node_count()).for_each(|index| world.crash(index));
    survivors.iter().zip(disks).for_each(|(index, disk)| world.restore_disk(*index, disk));
    world.recover_from_all(survivors).await;
    for index in survivors {
        world.start_node(*index).await;
    }
    world.wait_until_ready().await;
    world.split(world.shard_of_first_mailbox()).await;
    world.send_all(survivors[0], MESSAGES..MESSAGES + 5).await;
    assert_eq!(world.receive_all(survivors[0]).await, Vec::from_iter(0..MESSAGES + 5));
    assert!(!world.has_alarm_on_any_node(AlarmKind::ReplicaDiverged));
}

#[test]
#[ignore = "slow"]
fn sim_quorum_is_recovered_at_every_stage_of_a_split() {
    let seeds = World::seeds_with_movable_mailbox(seeds_or(0..2), ClusterSpec::THREE_NODES);
    for_each_seed(seeds, |seed| {
        simulate(seed, |seed| async move {
            let (mut world, parent) = start(seed, ClusterSpec::THREE_NODES).await;
            // The parent's leader survives if the seed is a multiple of 3.
            let survivors = [(world.leader_of(parent) + seed as usize) % 3];
            let stages = record_split(&world, [parent; 2], &survivors).await;
            assert!(stages.len() > 5, "seed {seed}: only {} stages", stages.len());
            for (stage, disks) in stages.into_iter().enumerate() {
                eprintln!("seed {seed}: stage {stage}");
                recover_and_verify(&mut world, &survivors, disks).await;
            }
        });
    });
}

/// Each group replicates on its own, so a survivor's metadata can be at another stage of the split
/// than its shards.
#[test]
#[ignore = "slow"]
fn sim_quorum_is_recovered_if_metadata_or_shards_missed_a_split() {
    let seeds = World::seeds_with_movable_mailbox(seeds_or(0..1), ClusterSpec::THREE_NODES);
    for_each_seed(seeds, |seed| {
        simulate(seed, |seed| async move {
            let (mut world, parent) = start(seed, ClusterSpec::THREE_NODES).await;
            let (parent_group, child) = (group_of(parent), group_of(ShardId(world.shard_count())));
            let stages = record_split(&world, [parent; 2], &[0]).await;
            let stages = Vec::from_iter(stages.into_iter().flatten());
            let (first, last) = (&stages[0], &stages[stages.len() - 1]);
            let without_child = last.with_lagging(child, first);
            let cases = [
                last.with_lagging(METADATA, first),
                last.with_lagging(METADATA, &stages[1]),
                last.with_lagging(parent_group, first),
                without_child.with_lagging(METADATA, first),
                without_child.with_lagging(parent_group, first),
                without_child,
            ];
            for (case, disk) in cases.into_iter().enumerate() {
                eprintln!("seed {seed}: case {case}");
                recover_and_verify(&mut world, &[0], vec![disk]).await;
            }
        });
    });
}

/// Two of five nodes are lost. With an even seed, the parent loses its quorum. With an odd seed,
/// the parent loses one replica, and another shard loses its quorum.
#[test]
#[ignore = "slow"]
fn sim_quorum_of_some_shards_is_recovered_during_a_split() {
    let seeds = World::seeds_with_movable_mailbox(seeds_or(0..2), ClusterSpec::FIVE_NODES);
    for_each_seed(seeds, |seed| {
        simulate(seed, |seed| async move {
            let (mut world, parent) = start(seed, ClusterSpec::FIVE_NODES).await;
            let topology = world.topology();
            let of_parent = topology.replicas(parent);
            let mut pairs = topology.shards().flat_map(|shard| {
                let it = topology.replicas(shard);
                [[it[0], it[1]], [it[0], it[2]], [it[1], it[2]]].map(|pair| (shard, pair))
            });
            let lost = pairs.find(|(_, pair)| {
                let shared = pair.iter().filter(|node| of_parent.contains(node)).count();
                shared == if seed.is_multiple_of(2) { 2 } else { 1 }
            });
            let (lost_shard, lost) = lost.unwrap();
            let lost = lost.map(|node| usize::from(node.0) - 1);
            let survivors = Vec::from_iter((0..5).filter(|index| !lost.contains(index)));
            let stages = record_split(&world, [parent, lost_shard], &survivors).await;
            assert!(stages.len() > 5, "seed {seed}: only {} stages", stages.len());
            // Check only a sample, mostly from before the cleanup, to keep the test short.
            let sample = stages.into_iter().enumerate();
            for (stage, disks) in sample.filter(|(stage, _)| [4, 7, 10, 16, 31].contains(stage)) {
                eprintln!("seed {seed}: stage {stage}");
                recover_and_verify(&mut world, &survivors, disks).await;
            }
        });
    });
}

#[test]
#[ignore = "slow"]
fn sim_lost_node_that_returns_after_a_recovery_does_not_harm_the_survivors() {
    let seeds = World::seeds_with_movable_mailbox(seeds_or(0..2), ClusterSpec::FIVE_NODES);
    for_each_seed(seeds, |seed| {
        simulate(seed, |seed| async move {
            let (mut world, shard) = start(seed, ClusterSpec::FIVE_NODES).await;
            let replicas = world.topology().replicas(shard).to_vec();
            let lost = [0, 1].map(|index| usize::from(replicas[index].0) - 1);
            let survivors = Vec::from_iter((0..5).filter(|index| !lost.contains(index)));
            (0..5).for_each(|index| world.crash(index));
            world.recover_from_all(&survivors).await;
            for index in [&lost[..1], &survivors].concat() {
                world.start_node(index).await;
            }
            sleep(Duration::from_secs(10)).await;
            world.crash(lost[0]);
            world.wait_until_ready().await;
            assert_eq!(world.receive_all(survivors[0]).await, Vec::from_iter(0..MESSAGES));
        });
    });
}

/// Stops only the survivors, recovers the cluster, and starts the survivors in the given order.
/// Each has time to contact the lost nodes before the next one starts.
async fn recover_beside_lost_nodes(world: &mut World, survivors: &[usize]) {
    survivors.iter().for_each(|index| world.crash(*index));
    sleep(Duration::from_secs(5)).await;
    world.recover_from_all(survivors).await;
    for index in survivors {
        world.start_node(*index).await;
        sleep(Duration::from_secs(15)).await;
    }
}

/// Node 2 is alone in its zone, so it has a replica of every shard. Only one survivor's metadata
/// log gets the recovery's entries, so the test tries both orders.
#[test]
#[ignore = "slow"]
fn sim_lost_nodes_that_keep_running_do_not_undo_recoveries() {
    for_each_seed(seeds_or(0..2), |seed| {
        for survivors in [[0, 2], [2, 0]] {
            simulate(seed, |seed| async move {
                let mut world = World::start_with_spec(seed, ClusterSpec::FIVE_NODES).await;
                world.configure = add_seeds;
                world.send_all(2, 0..10).await;
                sleep(Duration::from_secs(5)).await;
                recover_beside_lost_nodes(&mut world, &survivors).await;
                world.send_all(2, 10..20).await;
                sleep(Duration::from_secs(5)).await;
                recover_beside_lost_nodes(&mut world, &[2]).await;
                world.send_all(2, 20..30).await;
                for index in [2, 0, 1, 3, 4] {
                    world.crash(index);
                    world.start_node(index).await;
                }
                sleep(Duration::from_secs(15)).await;
                assert!(!world.has_alarm(2, AlarmKind::ReplicaDiverged), "seed {seed}");
                assert_eq!(world.receive_all(2).await, Vec::from_iter(0..30), "seed {seed}");
            });
        }
    });
}

#[test]
#[ignore = "slow"]
fn sim_old_disk_of_a_reused_id_does_not_undo_a_recovery() {
    for_each_seed(seeds_or(0..2), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start_with_spec(seed, ClusterSpec::FIVE_NODES).await;
            world.configure = add_seeds;
            world.send_all(2, 0..10).await;
            sleep(Duration::from_secs(5)).await;
            recover_beside_lost_nodes(&mut world, &[0, 2]).await;
            [1, 3, 4].into_iter().for_each(|index| world.crash(index));
            let old_disk = world.snapshot_disk(1);
            world.lose_disks(&[1]).await;
            let nodes = Some((1..=3).collect());
            world.apply(&DesiredState { nodes, ..DesiredState::default() }).await;
            world.wait_until_ready().await;
            world.send_all(2, 10..20).await;
            sleep(Duration::from_secs(15)).await;
            world.crash(1);
            world.restore_disk(1, old_disk);
            for index in [3, 4, 1] {
                world.start_node(index).await;
            }
            sleep(Duration::from_secs(30)).await;
            for index in [0, 2] {
                assert!(!world.has_alarm(index, AlarmKind::ReplicaDiverged), "seed {seed}");
            }
            assert_eq!(world.receive_all(2).await, Vec::from_iter(0..20), "seed {seed}");
        });
    });
}

#[test]
#[ignore = "slow"]
fn sim_recovery_is_repeated_after_a_survivor_gets_its_old_data_back() {
    for_each_seed(seeds_or(0..2), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start_with_spec(seed, ClusterSpec::FIVE_NODES).await;
            world.configure = add_seeds;
            world.send_all(2, 0..10).await;
            sleep(Duration::from_secs(5)).await;
            (0..5).for_each(|index| world.crash(index));
            let old_disk = world.snapshot_disk(0);
            recover_beside_lost_nodes(&mut world, &[0, 2]).await;
            world.send_all(2, 10..20).await;
            sleep(Duration::from_secs(5)).await;
            world.crash(0);
            world.restore_disk(0, old_disk);
            world.start_node(0).await;
            world.wait_for_reason(0, "the node's data directory").await;
            recover_beside_lost_nodes(&mut world, &[0, 2]).await;
            world.wait_until_ready().await;
            assert_eq!(world.receive_all(2).await, Vec::from_iter(0..20), "seed {seed}");
        });
    });
}

/// The operator recovers a copy of one survivor's disk, and starts that survivor with the original.
#[test]
#[ignore = "slow"]
fn sim_unrecovered_survivor_that_follows_lost_nodes_does_not_undo_a_recovery() {
    for_each_seed(seeds_or(0..2), |seed| {
        for (recovered, forgotten) in [(0, 2), (2, 0)] {
            simulate(seed, |seed| async move {
                let mut world = World::start_with_spec(seed, ClusterSpec::FIVE_NODES).await;
                world.configure = add_seeds;
                world.send_all(2, 0..10).await;
                sleep(Duration::from_secs(5)).await;
                [0, 2].into_iter().for_each(|index| world.crash(index));
                let original = world.snapshot_disk(forgotten);
                world.recover_from_all(&[0, 2]).await;
                world.restore_disk(forgotten, original);
                world.start_node(forgotten).await;
                world.start_node(recovered).await;
                sleep(Duration::from_secs(30)).await;
                assert!(!world.has_alarm(recovered, AlarmKind::ReplicaDiverged), "seed {seed}");
                recover_beside_lost_nodes(&mut world, &[0, 2]).await;
                [1, 3, 4].into_iter().for_each(|index| world.crash(index));
                world.wait_until_ready().await;
                assert_eq!(world.receive_all(2).await, Vec::from_iter(0..10), "seed {seed}");
            });
        }
    });
}

/// The operator ignores the node's advice, and recovers its original disk a second time.
#[test]
#[ignore = "slow"]
fn sim_second_recovery_of_an_outdated_disk_does_not_stop_the_cluster() {
    for_each_seed(seeds_or(0..2), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.configure = add_seeds;
            world.send_all(0, 0..10).await;
            sleep(Duration::from_secs(5)).await;
            (0..3).for_each(|index| world.crash(index));
            let original = world.snapshot_disk(0);
            recover_beside_lost_nodes(&mut world, &[0]).await;
            world.lose_disks(&[1, 2]).await;
            let nodes = Some((1..=3).collect());
            world.apply(&DesiredState { nodes, ..DesiredState::default() }).await;
            world.wait_until_ready().await;
            world.wait_until_replicated().await;
            world.send_all(1, 10..20).await;
            sleep(Duration::from_secs(15)).await;
            world.crash(0);
            world.restore_disk(0, original);
            world.start_node(0).await;
            world.wait_for_reason(0, "move it aside and replace the node").await;
            recover_beside_lost_nodes(&mut world, &[0]).await;
            world.crash(2);
            sleep(Duration::from_secs(30)).await;
            world.start_node(2).await;
            world.wait_until_ready().await;
            assert_eq!(world.receive_all(1).await, Vec::from_iter(0..20), "seed {seed}");
        });
    });
}

#[test]
fn sim_recovery_from_the_last_copy_cancels_its_replacement() {
    for has_seeds in [false, true] {
        simulate(0, |seed| async move {
            let mut world = World::start(seed).await;
            world.send_all(0, 0..10).await;
            sleep(Duration::from_secs(5)).await;
            world.crash(1);
            world.replace_node(1).await;
            world.crash(2);
            world.start_node(1).await;
            world.wait_for_failure(1).await;
            (0..2).for_each(|index| world.crash(index));
            if has_seeds {
                world.configure = add_seeds;
            }
            world.recover_from(1).await;
            world.start_node(1).await;
            sleep(Duration::from_secs(15)).await;
            assert_eq!(world.receive_all(1).await, Vec::from_iter(0..10));
        });
    }
}

#[test]
fn sim_replaced_disk_is_not_a_survivor() {
    for has_rejoined in [false, true] {
        simulate(0, |seed| async move {
            let mut world = World::start(seed).await;
            sleep(Duration::from_secs(1)).await;
            world.crash(1);
            let old_disk = world.snapshot_disk(1);
            world.replace_node(1).await;
            world.wipe_disk(1);
            if has_rejoined {
                world.start_node(1).await;
                world.wait_until_ready().await;
                world.wait_until_replicated().await;
            }
            sleep(Duration::from_secs(1)).await;
            (0..3).for_each(|index| world.crash(index));
            assert_eq!(world.survey_error(&[0, 1]).await, None, "the new disk is accepted");
            world.restore_disk(1, old_disk);
            let error = world.survey_error(&[0, 1]).await.expect("the old disk is rejected");
            assert!(error.contains("node 2 was replaced"), "{error}");
            assert_eq!(world.survey_error(&[1]).await, None, "the last copy is accepted");
        });
    }
}
