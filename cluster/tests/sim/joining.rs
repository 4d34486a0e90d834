//! Tests that nodes join and replace lost disks without an operator, and that this automation never
//! makes a failure worse.

use std::time::Duration;

use futures_util::future::select_all;
use heliograph_cluster::{Config, NodeFailure};
use heliograph_cluster_api::{
    AckItem, Connectivity, RelayError,
    admin::{
        AdminCommand, AdminError, AdminOutcome, AlarmKind, ClusterHealth, DesiredState, DrainUntil,
    },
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
        // This error makes the command line try the next node.
        let backup = world.node(0).admin().start_backup(Instant::now() + secs(10)).await;
        assert_eq!(backup.err(), Some(AdminError::NotBootstrapped));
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

/// Adds two nodes to a cluster of one node, and then sends messages.
async fn grow_to_three_nodes(world: &mut World) {
    world.start_new_node().await;
    world.start_new_node().await;
    world.apply(&DesiredState { replicas: Some(3), ..nodes(3) }).await;
    world.wait_until_ready().await;
    world.wait_until_replicated().await;
    send_messages(world).await;
}

#[test]
#[ignore = "slow"]
fn sim_first_node_with_empty_disk_never_creates_a_second_cluster() {
    run(|seed| async move {
        let mut world = World::start_with_seeds(seed, 1).await;
        grow_to_three_nodes(&mut world).await;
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
    grow_to_three_nodes(&mut world).await;
    world
}

#[test]
#[ignore = "slow"]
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
#[ignore = "slow"]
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
#[ignore = "slow"]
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
fn sim_empty_members_do_not_outvote_survivor_that_has_no_checkpoint() {
    run(|seed| async move {
        // Without snapshots, a node that has lost its checkpoints knows no topology.
        let mut world = World::start_configured(seed, ClusterSpec::THREE_NODES, |config| {
            config.checkpoint.max_snapshot_age = secs(3600);
            config.key_rotation_interval = secs(3600);
        })
        .await;
        (0..3).for_each(|index| world.crash(index));
        world.wipe_checkpoints(1);
        world.start_node(1).await;
        sleep(secs(1)).await;
        assert!(world.node(1).topology().is_none(), "the survivor should have no checkpoint");
        world.lose_disks(&[0, 2]).await;
        sleep(secs(20)).await;
        for index in [0, 2] {
            assert!(world.node(index).topology().is_none(), "seed {seed}: node {index} joined");
        }
    });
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
#[ignore = "slow"]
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
#[ignore = "slow"]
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
#[ignore = "slow"]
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
        sleep(secs(1)).await;
        assert_eq!(world.node(index).relay().connectivity(), Connectivity::CutOff);
        // Its clients must get an error at once, so that they can try another node.
        let (relay, device) = (world.node(index).relay(), DeviceId::new("bob").unwrap());
        let items = vec![AckItem::Seq(Priority::Normal, 1)];
        let request = relay.acknowledge(&device, items, Instant::now() + secs(60));
        assert_eq!(timeout(secs(1), request).await, Ok(Err(RelayError::Unavailable)));
    });
}

/// Removes the nodes 4 and 5 of five while they are down.
async fn remove_stopped_nodes(world: &mut World) {
    world.crash(3);
    world.crash(4);
    world.apply(&nodes(3)).await;
    eventually("the nodes are removed", secs(120), async || world.topology().members.len() == 3)
        .await;
}

/// Starts five nodes. The nodes 4 and 5 share a zone, so they are no majority of any group.
async fn start_five_nodes(seed: u64, configure: fn(&mut Config)) -> World {
    let spec = ClusterSpec { zones: &["a", "b", "c", "a", "a"], ..ClusterSpec::FIVE_NODES };
    let mut world = World::start_configured(seed, spec, configure).await;
    send_messages(&mut world).await;
    world
}

/// Gives a node seeds. Node 5 also keeps its whole log, as a real node does in its first hour.
fn with_rare_checkpoints(config: &mut Config) {
    add_seeds(config);
    if config.node == node_id(4) {
        config.checkpoint.max_snapshot_age = secs(3600);
        config.key_rotation_interval = secs(3600);
    }
}

/// Checks for `duration` that none of the nodes raises the alarm `quorum-lost`, even briefly.
async fn assert_no_quorum_alarm(world: &World, indexes: &[usize], duration: Duration) {
    let end = Instant::now() + duration;
    while Instant::now() < end {
        for &index in indexes {
            assert!(!world.has_alarm(index, AlarmKind::QuorumLost), "node index {index}");
        }
        sleep(Duration::from_millis(100)).await;
    }
}

#[test]
#[ignore = "slow"]
fn sim_removed_nodes_rejoin_even_if_they_never_saved_the_member_list() {
    run(|seed| async move {
        let mut world = start_five_nodes(seed, with_rare_checkpoints).await;
        remove_stopped_nodes(&mut world).await;
        let (admin, deadline) = (world.node(0).admin(), Instant::now() + secs(10));
        admin.execute(AdminCommand::Split { shard: 0 }, deadline).await.unwrap();
        eventually("the shard is split", secs(60), async || world.shard_count() == 5).await;
        world.lose_checkpoints(4);
        for index in [3, 4] {
            world.start_node(index).await;
            world.wait_for_reason(index, "was removed").await;
        }
        assert!(world.node(3).topology().is_some() && world.node(4).topology().is_none());
        world.apply(&nodes(5)).await;
        for index in [3, 4] {
            assert_eq!(world.wait_for_failure(index).await, NodeFailure::DataObsolete);
            world.lose_disks(&[index]).await;
        }
        finish(&mut world).await;
    });
}

#[test]
#[ignore = "slow"]
fn sim_wanted_node_that_refuses_to_erase_its_data_degrades_the_status() {
    run(|seed| async move {
        let mut world = start_five_nodes(seed, with_rare_checkpoints).await;
        remove_stopped_nodes(&mut world).await;
        // Wait until the leader has stopped replicating to the removed nodes. Node 5 finds the
        // members in its log, and would otherwise learn of its removal from that leader.
        tokio::time::sleep(secs(5)).await;
        // With a single known address that responds, the node cannot verify the order.
        world.lose_checkpoints(4);
        world.configure = |config| {
            use_only_seeds(config);
            config.seeds = vec!["node-0:1".into(), "node-3:1".into()];
        };
        world.start_node(4).await;
        world.apply(&nodes(5)).await;
        world.wait_for_reason(4, "has old data").await;
        eventually("the alarm is raised", secs(30), async || world.has_blocked_alarm()).await;
        assert_eq!(world.status(0).await.health, ClusterHealth::Degraded);
    });
}

/// Starts five nodes that have only seeds, so that the members disconnect a node that they remove.
async fn start_five_nodes_with_only_seeds(seed: u64) -> World {
    let mut world = start_five_nodes(seed, add_seeds).await;
    world.configure = use_only_seeds;
    for index in 0..5 {
        world.crash(index);
        world.start_node(index).await;
    }
    world.wait_until_ready().await;
    world
}

#[test]
#[ignore = "slow"]
fn sim_nodes_removed_while_running_report_no_lost_quorum() {
    run(|seed| async move {
        let mut world = start_five_nodes_with_only_seeds(seed).await;
        world.apply(&nodes(3)).await;
        assert_no_quorum_alarm(&world, &[3, 4], secs(20)).await;
        world.wait_for_reason(4, "was removed").await;
    });
}

#[test]
#[ignore = "slow"]
fn sim_nodes_removed_while_down_report_no_lost_quorum() {
    run(|seed| async move {
        let mut world = start_five_nodes_with_only_seeds(seed).await;
        remove_stopped_nodes(&mut world).await;
        // These nodes still list each other as members, and know nothing of their removal.
        world.start_node(3).await;
        world.start_node(4).await;
        assert_no_quorum_alarm(&world, &[3, 4], secs(20)).await;
        world.wait_for_reason(4, "was removed").await;
    });
}

#[test]
fn sim_removal_that_cannot_finish_is_refused() {
    run(|seed| async move {
        let mut world = World::start(seed).await;
        let admin = world.node(0).admin();
        let remove = async |node| {
            let result = admin.execute(AdminCommand::Remove { node }, Instant::now() + secs(10));
            result.await.map_err(|error| error.to_string())
        };
        let is_refused = |result: Result<_, String>| result.is_err_and(|it| it.contains("only 2"));
        assert!(is_refused(remove(3).await), "no node can take the replicas");
        let added = world.add_node().await;
        world.crash(added);
        assert!(is_refused(remove(3).await), "the only node that can take the replicas is down");
        world.start_node(added).await;
        world.wait_until_ready().await;
        let run = async |command| admin.execute(command, Instant::now() + secs(10)).await.unwrap();
        run(AdminCommand::Drain { node: 4, until: DrainUntil::Undrain }).await;
        sleep(secs(1)).await;
        assert!(is_refused(remove(3).await), "a drained node takes no replicas");
        run(AdminCommand::Undrain { node: 4 }).await;
        world.wait_until_ready().await;
        assert_eq!(remove(3).await, Ok(AdminOutcome::Started));
        assert!(is_refused(remove(2).await), "a leaving node takes no replicas");
        world.finish_removal(2).await;
    });
}

/// Checks that a node opens all its shards if it replaces a lost disk while the placement changes.
#[test]
#[ignore = "slow"]
fn sim_node_replaced_during_splits_and_faults_becomes_ready() {
    run(|seed| async move {
        let mut world = World::start_configured(seed, ClusterSpec::FIVE_NODES, add_seeds).await;
        let (index, splits) = ((seed % 5) as usize, world.split_in_background(8));
        sleep(Duration::from_millis(seed % 13 * 400)).await;
        world.crash(index);
        world.replace_node(index).await;
        world.wipe_disk(index);
        world.start_node(index).await;
        if seed % 2 == 1 {
            // Interrupt the node while it copies the metadata and opens its first replicas.
            sleep(Duration::from_millis(seed % 11 * 150)).await;
            world.crash(index);
            world.start_node(index).await;
        }
        world.run_with_faults(secs(3)).await;
        splits.abort();
        world.heal_and_settle().await;
        finish(&mut world).await;
    });
}

#[test]
fn sim_running_node_is_replaced_only_while_unreachable_and_then_stays_cut_off() {
    run(|seed| async move {
        let mut world = World::start_configured(seed, ClusterSpec::THREE_NODES, add_seeds).await;
        let replace = AdminCommand::Replace { node: 2 };
        let result = world.node(0).admin().execute(replace, Instant::now() + secs(10)).await;
        assert_eq!(result, Err(AdminError::NodeRunning(2)));
        world.cut_between(&[0, 2], &[1]);
        world.replace_node(1).await;
        world.fabric.heal();
        sleep(secs(15)).await;
        let relay = world.node(1).relay();
        let is_cut_off = async || relay.connectivity() == Connectivity::CutOff;
        eventually("the node is cut off", secs(15), is_cut_off).await;
    });
}

#[test]
fn sim_last_running_node_in_service_cannot_be_drained() {
    run(|seed| async move {
        let mut world = World::start(seed).await;
        world.kill_permanently(2);
        sleep(secs(15)).await;
        let execute = async |node, until| {
            let drain = AdminCommand::Drain { node, until };
            world.node(0).admin().execute(drain, Instant::now() + secs(10)).await
        };
        execute(1, DrainUntil::Undrain).await.unwrap();
        for until in [DrainUntil::Restart, DrainUntil::Undrain] {
            assert_eq!(execute(2, until).await, Err(AdminError::LastActiveNode(2)));
        }
        execute(3, DrainUntil::Undrain).await.expect("a node that is down can be drained");
    });
}

#[test]
fn sim_simultaneous_drains_leave_a_running_node_in_service() {
    run(|seed| async move {
        let mut world = World::start(seed).await;
        world.kill_permanently(2);
        sleep(secs(15)).await;
        let drain = async |node| {
            let drain = AdminCommand::Drain { node, until: DrainUntil::Undrain };
            world.node(0).admin().execute(drain, Instant::now() + secs(10)).await
        };
        let (first, second) = tokio::join!(drain(1), drain(2));
        assert!(first.is_ok() != second.is_ok(), "{first:?}, {second:?}");
    });
}

#[test]
fn sim_leaders_stay_put_if_all_nodes_are_drained() {
    run(|seed| async move {
        let world = World::start(seed).await;
        let drain = |node| AdminCommand::Drain { node, until: DrainUntil::Undrain };
        for node in 1..=2 {
            world.run_admin_command(drain(node)).await;
        }
        sleep(secs(1)).await;
        let last = world.node(0).admin().execute(drain(3), Instant::now() + secs(10)).await;
        assert_eq!(last, Err(AdminError::LastActiveNode(3)));
        // A node still drains itself when it shuts down.
        world.node(2).drain(secs(5)).await;
        let terms = async || {
            sleep(secs(5)).await;
            Vec::from_iter(world.status(0).await.groups.iter().map(|group| group.term))
        };
        assert_eq!(terms().await, terms().await);
    });
}
