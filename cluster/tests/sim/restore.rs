//! Tests that an incomplete or repeated restore never replaces data with empty groups.

use heliograph_cluster::NodeFailure;
use heliograph_cluster_api::admin::{AdminError, ClusterHealth, DesiredState};
use heliograph_testkit::{eventually, secs};
use tokio::time::sleep;

use crate::{
    joining::run,
    world::{Backup, ClusterSpec, World, node_id, use_only_seeds},
};

const WAITING: &str = "only when all other nodes run";

/// Takes `COUNT` different backups of a cluster, and then stops the cluster.
async fn take_backups<const COUNT: usize>(seed: u64) -> [Backup; COUNT] {
    let (mut world, mut backups) = (World::start(seed).await, Vec::new());
    for _ in 0..COUNT {
        backups.push(world.back_up().await);
    }
    (0..world.node_count()).for_each(|index| world.crash(index));
    backups.try_into().ok().unwrap()
}

async fn start(world: &mut World, indexes: impl IntoIterator<Item = usize>) {
    for index in indexes {
        world.start_node(index).await;
    }
}

/// Waits until the node asks for its disk to be erased, and does that like the binary.
async fn erase_when_asked(world: &mut World, index: usize) {
    assert_eq!(world.wait_for_failure(index).await, NodeFailure::DataObsolete);
    world.lose_disks(&[index]).await;
}

async fn check_restored(world: &mut World) {
    world.wait_until_ready().await;
    world.wait_for_status(0, |status| status.health == ClusterHealth::Healthy).await;
    assert_eq!(world.topology().members.len(), world.node_count());
    world.check_balances().await;
}

#[test]
#[ignore = "slow"]
fn sim_restore_on_three_of_five_nodes_keeps_all_data() {
    run(|seed| async move {
        let [backup] = take_backups(seed).await;
        let mut world = World::for_restore(seed, ClusterSpec::FIVE_NODES);
        for index in [1, 3, 4] {
            world.restore(index, &backup).await;
        }
        start(&mut world, 0..5).await;
        for index in [3, 4] {
            erase_when_asked(&mut world, index).await;
        }
        check_restored(&mut world).await;

        // The node that started the cluster loses its disk, and the restore is repeated on it.
        world.crash(1);
        world.wipe_disk(1);
        world.restore(1, &backup).await;
        world.start_node(1).await;
        erase_when_asked(&mut world, 1).await;
        check_restored(&mut world).await;
    });
}

#[test]
#[ignore = "slow"]
fn sim_restored_node_accepts_no_data_until_the_others_have_copies() {
    run(|seed| async move {
        let [backup] = take_backups(seed).await;
        let mut world = World::for_restore(seed, ClusterSpec::THREE_NODES);
        world.configure = use_only_seeds;
        world.restore(2, &backup).await;
        start(&mut world, [0, 2]).await;
        sleep(secs(10)).await;
        world.wait_for_reason(2, WAITING).await;
        let result = world.try_init(0, 1).await;
        assert!(matches!(result, Err(AdminError::InitBlocked(_))), "seed {seed}: {result:?}");
        world.crash(2);
        start(&mut world, [1, 2]).await;
        world.wait_for_reason(2, "copying the restored data").await;
        assert!(!world.try_register(2).await);
        let desired = DesiredState { nodes: Some((1..=3).collect()), ..Default::default() };
        eventually("the nodes are listed", secs(30), async || world.try_apply(2, &desired).await)
            .await;
        check_restored(&mut world).await;
        assert!(world.try_register(2).await);
    });
}

#[test]
#[ignore = "slow"]
fn sim_majority_that_joined_after_the_last_checkpoint_survives_a_power_cut() {
    run(|seed| async move {
        let [backup] = take_backups(seed).await;
        let mut world = World::for_restore(seed, ClusterSpec::THREE_NODES);
        world.configure = |config| {
            use_only_seeds(config);
            config.checkpoint.max_age = secs(3600);
            config.checkpoint.max_snapshot_age = secs(3600);
            config.key_rotation_interval = secs(3600);
        };
        world.restore(2, &backup).await;
        start(&mut world, 0..3).await;
        let desired = DesiredState { nodes: Some((1..=3).collect()), ..Default::default() };
        eventually("the nodes are listed", secs(60), async || world.try_apply(2, &desired).await)
            .await;
        check_restored(&mut world).await;
        world.wait_until_replicated().await;

        // The new nodes have saved only the snapshot that they received, which lists neither.
        for restarted in [0..2, 1..3, 0..3] {
            (0..3).for_each(|index| world.crash(index));
            world.start_node(restarted.start).await;
            assert_eq!(world.topology().members.len(), 1, "the checkpoint should be outdated");
            start(&mut world, restarted.skip(1)).await;
            world.wait_until_ready().await;
        }
        check_restored(&mut world).await;
    });
}

#[test]
#[ignore = "slow"]
fn sim_nodes_restored_from_different_backups_wait_for_the_operator() {
    run(|seed| async move {
        let [older, newer] = take_backups(seed).await;
        let mut world = World::for_restore(seed, ClusterSpec::THREE_NODES);
        world.restore(0, &older).await;
        world.restore(1, &newer).await;
        start(&mut world, 0..3).await;
        sleep(secs(15)).await;
        assert!((0..3).all(|index| world.node(index).topology().is_none()));
        world.lose_disks(&[0]).await;
        check_restored(&mut world).await;
        assert_eq!(world.topology().members[0].id, node_id(1));
    });
}

#[test]
#[ignore = "slow"]
fn sim_node_restored_beside_a_running_cluster_keeps_its_data_and_raises_an_alarm() {
    run(|seed| async move {
        let [backup] = take_backups(seed).await;
        let mut world = World::for_restore(seed, ClusterSpec::THREE_NODES);
        start(&mut world, 0..3).await;
        world.wait_until_ready().await;
        world.crash(0);
        world.wipe_disk(0);
        world.restore(0, &backup).await;
        world.start_node(0).await;
        world.wait_for_reason(0, "a cluster with other data is running").await;
        eventually("the alarm is raised", secs(10), async || world.has_blocked_alarm()).await;
        world.lose_disks(&[1, 2]).await;
        check_restored(&mut world).await;
    });
}
