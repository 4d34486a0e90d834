//! Tests that nodes join and replace lost disks without an operator, and that this automation never
//! makes a failure worse.

use futures_util::future::select_all;
use heliograph_cluster::NodeFailure;
use heliograph_cluster_api::{
    AckItem, RelayError,
    admin::{AdminCommand, AdminError, AdminOutcome, AlarmKind, DesiredState},
    model::{DeviceId, Priority},
};
use heliograph_testkit::{eventually, secs};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    for_each_seed,
    seeds::seeds_or,
    simulate,
    world::{ClusterSpec, World, add_seeds, node_id, use_only_seeds},
};

/// Runs `scenario` with one seed by default. The nightly CI job runs more seeds.
pub(crate) fn run<F: Future<Output = ()>>(scenario: impl Fn(u64) -> F + Sync) {
    for_each_seed(seeds_or([0]), |seed| simulate(seed, &scenario));
}

fn nodes(count: u16) -> DesiredState {
    DesiredState { nodes: Some((1..=count).collect()), ..DesiredState::default() }
}

/// Sends messages for a short time, and leaves the checks of their delivery to [`finish`].
async fn send_messages(world: &mut World) {
    world.with_traffic(secs(2), async |_| sleep(secs(2)).await).await;
}

async fn finish(world: &mut World) {
    world.wait_until_ready().await;
    world.wait_until_replicated().await;
    world.heal_and_settle().await;
    world.check().await;
}

#[test]
fn sim_nodes_with_seeds_form_a_cluster_only_on_command_and_survive_a_power_cut() {
    run(|seed| async move {
        let mut world = World::start_waiting(seed, 5).await;
        world.wait_for_reason(0, "cluster init").await;
        world.crash(3);
        let result = world.try_init(0, 5).await;
        assert!(matches!(result, Err(AdminError::InitBlocked(_))), "seed {seed}: {result:?}");
        world.start_node(3).await;
        world.init().await;
        assert_eq!(world.topology().members.len(), 5);
        (0..5).for_each(|index| world.crash(index));
        for index in 0..5 {
            world.start_node(index).await;
        }
        world.wait_until_ready().await;
    });
}

#[test]
fn sim_first_node_with_empty_disk_never_creates_a_second_cluster() {
    run(|seed| async move {
        let mut world = World::start_with_seeds(seed, 1).await;
        world.start_new_node().await;
        world.start_new_node().await;
        world.apply(&DesiredState { replicas: Some(3), ..nodes(3) }).await;
        world.wait_until_ready().await;
        world.wait_until_replicated().await;
        send_messages(&mut world).await;
        world.fabric.isolate(node_id(0));
        world.lose_disks(&[0]).await;
        for count in [1, 3] {
            let result = world.try_init(0, count).await;
            assert!(matches!(result, Err(AdminError::InitBlocked(_))), "seed {seed}: {result:?}");
        }
        sleep(secs(15)).await;
        assert!(world.node(0).topology().is_none());
        world.fabric.heal();
        assert_eq!(world.try_init(0, 1).await, Ok(AdminOutcome::Done));
        finish(&mut world).await;
    });
}

/// Grows a cluster from one node to three. The first node keeps its original configuration.
async fn grow_from_sole_member(seed: u64) -> World {
    let spec = ClusterSpec { zones: &[""], ..ClusterSpec::THREE_NODES };
    let mut world = World::start_with_spec(seed, spec).await;
    world.configure = |config| match config.node == node_id(0) {
        true => {
            add_seeds(config);
            config.seeds.truncate(1);
        }
        false => use_only_seeds(config),
    };
    world.crash(0);
    world.start_node(0).await;
    world.start_new_node().await;
    world.start_new_node().await;
    world.apply(&DesiredState { replicas: Some(3), ..nodes(3) }).await;
    world.wait_until_ready().await;
    world.wait_until_replicated().await;
    send_messages(&mut world).await;
    world
}

#[test]
fn sim_sole_configured_member_rejoins_its_grown_cluster_after_losing_its_disk() {
    run(|seed| async move {
        let mut world = grow_from_sole_member(seed).await;
        world.lose_disks(&[0]).await;
        world.wait_for_reason(0, "disk is empty").await;
        finish(&mut world).await;
        assert_eq!(world.node(0).topology().unwrap().members.len(), 3);
    });
}

#[test]
fn sim_second_cluster_that_formed_during_a_partition_stops_serving() {
    run(|seed| async move {
        let mut world = grow_from_sole_member(seed).await;
        world.fabric.isolate(node_id(0));
        world.lose_disks(&[0]).await;
        world.node(0).ready().await.unwrap();
        world.fabric.heal();
        world.wait_for_reason(0, "second cluster").await;
        for _ in 0..20 {
            sleep(secs(1) / 2).await;
            assert!(!world.try_register(0).await && world.node(0).not_ready_reason().is_some());
        }
        world.lose_disks(&[0]).await;
        finish(&mut world).await;
    });
}

#[test]
fn sim_lost_disk_of_configured_member_is_replaced_unless_disabled() {
    run(|seed| async move {
        let mut world = World::start_with_short_replace_after(seed).await;
        send_messages(&mut world).await;
        let old = world.storage_id(1);
        world.configure = |config| {
            use_only_seeds(config);
            config.replace_lost_disks = false;
        };
        world.lose_disks(&[1]).await;
        sleep(secs(15)).await;
        world.wait_for_reason(1, "`cluster.replace-lost-disks` is false").await;
        assert!(world.has_blocked_alarm() && world.storage_id(1) == old);
        world.configure = add_seeds;
        world.lose_disks(&[1]).await;
        finish(&mut world).await;
        assert!(!world.has_blocked_alarm());
    });
}

#[test]
fn sim_two_lost_disks_in_one_group_are_not_replaced() {
    // With three nodes the metadata group loses its quorum, and with five nodes only a shard does.
    for count in [3, 5] {
        run(|seed| async move {
            let mut world = World::start_with_seeds(seed, count).await;
            let voters = world.topology().shards[0].voter_nodes();
            let lost = [voters[0], voters[1]].map(|node| usize::from(node.0) - 1);
            let old = lost.map(|index| world.storage_id(index));
            world.lose_disks(&lost).await;
            sleep(secs(20)).await;
            for index in lost {
                world.wait_for_reason(index, "no healthy majority").await;
                assert!(world.node(index).topology().is_none());
            }
            assert_eq!(lost.map(|index| world.storage_id(index)), old);
            assert!(world.has_blocked_alarm());
        });
    }
}

#[test]
fn sim_nodes_that_recovery_could_not_remove_rejoin_with_empty_disks() {
    run(|seed| async move {
        let mut world = World::start_with_seeds(seed, 4).await;
        sleep(secs(5)).await;
        (0..4).for_each(|index| world.crash(index));
        world.recover_from_all(&[0, 1]).await;
        world.wipe_disk(2);
        world.wipe_disk(3);
        for index in 0..4 {
            world.start_node(index).await;
        }
        world.wait_for_reason(3, "does not want").await;
        assert!(world.topology().members.iter().any(|member| member.is_barred()), "seed {seed}");
        world.apply(&nodes(4)).await;
        world.wait_until_ready().await;
        world.wait_until_replicated().await;
    });
}

#[test]
fn sim_disk_lost_during_partition_is_replaced_only_after_it_heals() {
    run(|seed| async move {
        let mut world = World::start_with_seeds(seed, 5).await;
        send_messages(&mut world).await;
        let voters = world.topology().shards[0].voter_nodes();
        let lost = usize::from(voters[0].0) - 1;
        let old = world.storage_id(lost);
        world.fabric.isolate(voters[1]);
        world.lose_disks(&[lost]).await;
        sleep(secs(20)).await;
        world.wait_for_reason(lost, "no healthy majority").await;
        assert_eq!(world.storage_id(lost), old);
        world.fabric.heal();
        finish(&mut world).await;
    });
}

#[test]
fn sim_second_process_does_not_evict_a_member_even_during_its_restart() {
    run(|seed| async move {
        let mut world = World::start_with_seeds(seed, 3).await;
        let (old, duplicate) = (world.storage_id(1), world.start_duplicate(1).await);
        eventually("the alarm is raised", secs(30), async || world.has_blocked_alarm()).await;
        world.crash(1);
        sleep(secs(20)).await;
        world.start_node(1).await;
        world.wait_until_ready().await;
        assert_eq!(world.storage_id(1), old);
        eventually("the duplicate learns the reason", secs(30), async || {
            duplicate.not_ready_reason().unwrap().contains("same node id")
        })
        .await;
    });
}

#[test]
fn sim_stopped_member_is_replaced_only_after_replace_after_and_is_audited() {
    run(|seed| async move {
        let mut world = World::start_with_seeds(seed, 3).await;
        let old = world.storage_id(1);
        sleep(secs(45)).await;
        // The other nodes cannot tell this from a copy of the certificate on another machine.
        world.lose_disks(&[1]).await;
        sleep(secs(40)).await;
        assert_eq!(world.storage_id(1), old);
        world.wait_for_reason(1, "cluster.replace-after").await;
        world.wait_until_ready().await;
        let admins = [0, 2].map(|index| world.node(index).admin());
        let admissions = select_all(admins.iter().map(|admin| admin.next_admission()));
        let (admission, ..) = timeout(secs(1), admissions).await.unwrap();
        assert_eq!((admission.node, admission.is_confirmed), (2, true));
        assert_eq!(admission.replaced_address.as_deref(), Some("node-1:1"));
    });
}

#[test]
fn sim_operator_replaces_a_wanted_member_without_waiting() {
    run(|seed| async move {
        let mut world = World::start_with_seeds(seed, 3).await;
        world.apply(&nodes(3)).await;
        world.lose_disks(&[1]).await;
        world.wait_for_reason(1, "cluster replace").await;
        let (admin, deadline) = (world.node(0).admin(), Instant::now() + secs(10));
        admin.execute(AdminCommand::Replace { node: 2 }, deadline).await.unwrap();
        timeout(secs(20), world.wait_until_ready()).await.unwrap();
    });
}

#[test]
fn sim_node_joins_only_while_wanted_and_erases_old_data_to_rejoin() {
    run(|seed| async move {
        let mut world = World::start_with_seeds(seed, 3).await;
        let index = world.start_new_node().await;
        world.wait_for_reason(index, "does not want").await;
        world.apply(&nodes(3)).await;
        sleep(secs(3)).await;
        assert_eq!(world.topology().member(node_id(index)), None);

        world.apply(&nodes(4)).await;
        world.wait_until_ready().await;
        eventually("a replica moves", secs(60), async || world.has_replicas(index)).await;
        send_messages(&mut world).await;
        world.wait_until_replicated().await;
        // Remove the node while it is down, so that its disk still has voting replicas.
        world.crash(index);
        world.apply(&nodes(3)).await;
        eventually("the node is removed", secs(120), async || {
            world.topology().member(node_id(index)).is_none()
        })
        .await;
        world.start_node(index).await;
        world.wait_for_reason(index, "was removed").await;
        assert!(!world.has_blocked_alarm());

        world.apply(&nodes(4)).await;
        assert_eq!(world.wait_for_failure(index).await, NodeFailure::DataObsolete);
        assert_eq!(world.topology().member(node_id(index)), None);
        world.lose_disks(&[index]).await;
        finish(&mut world).await;

        // A node that keeps running through its removal must also learn of it, and must not report
        // its own isolation as an outage.
        world.apply(&nodes(3)).await;
        world.wait_for_reason(index, "was removed").await;
        sleep(secs(8)).await;
        assert!(!world.node(index).alarms().is_active(AlarmKind::QuorumLost));
        // Its clients must get an error at once, so that they can try another node.
        let (relay, device) = (world.node(index).relay(), DeviceId::new("bob").unwrap());
        let items = vec![AckItem::Seq(Priority::Normal, 1)];
        let request = relay.acknowledge(&device, items, Instant::now() + secs(60));
        assert_eq!(timeout(secs(1), request).await, Ok(Err(RelayError::Unavailable)));
    });
}
