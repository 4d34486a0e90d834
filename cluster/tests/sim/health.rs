//! Tests for stalled disks and for the accuracy of the `healthy` cluster status.

use std::{ops::Range, time::Duration};

use heliograph_cluster::model::ShardId;
use heliograph_cluster_api::{
    Connectivity,
    admin::{AdminCommand, AlarmKind, ClusterHealth, ClusterStatus, DrainUntil, NodeState},
};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    faults::Fault,
    for_each_seed,
    seeds::seeds_or,
    simulate,
    world::{ClusterSpec, NODES, World, node_id},
};

/// Maximum time until the status must show a stalled disk or a partition. A crash must show
/// immediately.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum time until a leader with a blocked disk is replaced. It covers the interval and the
/// timeout of the node's periodic disk check, and the Raft elections that follow.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(8);

/// An injected fault, and the period in which the fault was certainly active.
#[derive(Debug)]
pub(crate) struct Outage {
    pub(crate) fault: Fault,
    pub(crate) period: Range<Duration>,
}

/// The result of one status request.
#[derive(Debug)]
pub(crate) struct Observation {
    period: Range<Duration>,
    is_healthy: bool,
    /// The voting members of each Raft group, as node indexes.
    voters: Vec<Vec<usize>>,
}

impl Observation {
    pub(crate) fn from_status(status: &ClusterStatus, period: Range<Duration>) -> Self {
        let groups = status.groups.iter();
        let voters = groups
            .map(|group| group.voters.iter().map(|voter| usize::from(voter.node) - 1).collect());
        let is_healthy = status.health == ClusterHealth::Healthy;
        Self { period, is_healthy, voters: voters.collect() }
    }

    /// Returns `true` if the status was `healthy` although losing one node would have stopped a
    /// Raft group.
    fn is_falsely_healthy(&self, outages: &[Outage]) -> bool {
        let active = outages.iter().filter(|Outage { fault, period }| {
            let grace =
                if matches!(fault, Fault::Crash(_)) { Duration::ZERO } else { DETECTION_TIMEOUT };
            period.start + grace <= self.period.start && self.period.end <= period.end
        });
        let faults: Vec<_> = active.map(|outage| outage.fault).collect();
        let survives_any_loss =
            |voters: &Vec<usize>| voters.iter().all(|lost| has_quorum(voters, *lost, &faults));
        self.is_healthy && !self.voters.iter().all(survives_any_loss)
    }
}

/// Returns `true` if a Raft group would still have a quorum if the node `lost` failed in addition
/// to the active `faults`. This requires one of the `voters` to be able to replicate to a majority.
fn has_quorum(voters: &[usize], lost: usize, faults: &[Fault]) -> bool {
    let can_replicate = |leader: usize, follower: usize| {
        let pair = [leader, follower];
        let interferes = |fault: &Fault| match fault {
            Fault::Crash(node) | Fault::StallDisk(node, _) | Fault::Isolate(node) => {
                pair.contains(node)
            }
            Fault::Partition(a, b) | Fault::OneWayPartition(a, b) => {
                pair.contains(a) && pair.contains(b)
            }
            _ => false,
        };
        !pair.contains(&lost) && !faults.iter().any(interferes)
    };
    voters.iter().any(|leader| {
        voters.iter().filter(|voter| can_replicate(*leader, **voter)).count() * 2 > voters.len()
    })
}

fn has_alarm(status: &ClusterStatus, index: usize, kind: AlarmKind) -> bool {
    status.alarms.iter().any(|alarm| alarm.node == node_id(index).0 && alarm.kind == kind)
}

fn is_healthy(status: &ClusterStatus) -> bool {
    status.health == ClusterHealth::Healthy
}

#[test]
fn checker_rejects_healthy_status_without_redundancy() {
    let secs = Duration::from_secs;
    let is_falsely_healthy = |fault, requested_at, voters: &[usize]| {
        let (period, voters) = (secs(requested_at)..secs(requested_at + 1), vec![voters.to_vec()]);
        let outage = Outage { fault, period: secs(10)..secs(30) };
        Observation { period, is_healthy: true, voters }.is_falsely_healthy(&[outage])
    };
    let stall = Fault::StallDisk(0, secs(20));
    for fault in [stall, Fault::Crash(0), Fault::Isolate(1), Fault::OneWayPartition(1, 2)] {
        assert!(is_falsely_healthy(fault, 20, &[0, 1, 2]), "{fault:?}");
        assert!(
            !is_falsely_healthy(fault, 20, &[0, 1, 2, 3, 4]),
            "five voters should tolerate {fault:?}"
        );
        assert!(
            !is_falsely_healthy(fault, 5, &[0, 1, 2]) && !is_falsely_healthy(fault, 30, &[0, 1, 2]),
            "{fault:?}"
        );
    }
    assert!(
        !is_falsely_healthy(stall, 11, &[0, 1, 2]),
        "a disk stall should get a grace period for detection"
    );
    assert!(
        is_falsely_healthy(Fault::Crash(0), 11, &[0, 1, 2]),
        "a crash should get no grace period"
    );
    assert!(
        is_falsely_healthy(Fault::Heal, 5, &[0, 1]),
        "two voters should not count as redundant"
    );
}

#[test]
#[ignore = "slow"]
fn sim_status_is_healthy_only_if_any_one_node_can_be_lost() {
    for_each_seed(seeds_or(0..1), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            let (node, duration) = (seed as usize % NODES, Duration::from_secs(8));
            let other = (node + 1) % NODES;
            let faults = [
                Fault::StallDisk(node, duration),
                Fault::OneWayPartition(node, other),
                Fault::Crash(other),
            ];
            let (outages, observations) = world.observe_faults(&faults, duration).await;
            let violation =
                observations.iter().find(|observation| observation.is_falsely_healthy(&outages));
            assert!(
                violation.is_none(),
                "seed {seed}: status was falsely healthy in {violation:?} during {outages:?}"
            );
            assert!(
                observations.iter().any(|observation| observation.is_healthy),
                "seed {seed}: the status should be healthy at least once"
            );
            world.heal_and_settle().await;
            world.check().await;
        });
    });
}

#[test]
#[ignore = "slow"]
fn sim_idle_node_with_stalled_disk_steps_down_and_recovers() {
    for_each_seed(seeds_or(0..3), |seed| {
        simulate(seed, |seed| async move {
            let world = World::start(seed).await;
            world.wait_until_balanced().await;
            let stalled = seed as usize % NODES;
            world.stall_disk(stalled, STEP_DOWN_TIMEOUT * 2);
            world.check_leases_exclusive(STEP_DOWN_TIMEOUT).await;
            assert_eq!(world.node(stalled).not_ready_reason(), Some("the disk is stalled"));
            for index in 0..NODES {
                let status = world.status(index).await;
                assert_eq!(status.health, ClusterHealth::Degraded, "seed {seed}: {status:?}");
                assert_eq!(status.nodes[stalled].leader_count, 0, "seed {seed}");
                assert!(has_alarm(&status, stalled, AlarmKind::DiskStalled), "seed {seed}");
                assert!(status.groups.iter().all(|group| group.healthy().count() == 2));
            }
            world.check_leases_exclusive(STEP_DOWN_TIMEOUT * 2).await;
            world.wait_for_status(stalled, is_healthy).await;
            world.wait_until_balanced().await;
        });
    });
}

#[test]
fn sim_stalled_metadata_leader_still_serves_operators() {
    simulate(0, |seed| async move {
        let world = World::start(seed).await;
        let leader = world.wait_for_status(0, is_healthy).await.groups[0].leader.unwrap();
        let stalled = usize::from(leader) - 1;
        world.stall_disk(stalled, Duration::from_secs(3600));
        sleep(STEP_DOWN_TIMEOUT).await;
        let drain = AdminCommand::Drain { node: leader, until: DrainUntil::Undrain };
        let admin = world.node(stalled).admin();
        let change = admin.execute(drain, Instant::now() + STEP_DOWN_TIMEOUT);
        timeout(STEP_DOWN_TIMEOUT, change)
            .await
            .expect("the admin request should not hang")
            .unwrap();
        world
            .wait_for_status(stalled, |status| status.nodes[stalled].state == NodeState::Draining)
            .await;
    });
}

#[test]
fn sim_slow_sync_shows_in_status_without_failing_readiness() {
    simulate(0, |seed| async move {
        let world = World::start(seed).await;
        world.wait_for_status(0, is_healthy).await;
        // Let the cluster commit its first entries. A replica that lacks one for 3 s is lagging.
        sleep(Duration::from_secs(2)).await;
        world.stall_disk(1, Duration::from_secs(4));
        let status = world.status(0).await;
        assert!(status.reasons[0].contains("a disk sync has not returned yet"), "{status:?}");
        for _ in 0..100 {
            assert_eq!(world.node(1).not_ready_reason(), None);
            sleep(Duration::from_millis(100)).await;
        }
    });
}

#[test]
#[ignore = "slow"]
fn sim_accepted_messages_survive_stalled_disk_among_other_faults() {
    for_each_seed(seeds_or(0..2), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.stall_disk(seed as usize % NODES, Duration::from_secs(12));
            sleep(Duration::from_secs(3)).await;
            world.run_with_faults(Duration::from_secs(10)).await;
            world.heal_and_settle().await;
            world.check().await;
            world.assert_no_reseeds();
        });
    });
}

#[test]
fn sim_two_stalled_disks_raise_quorum_alarm() {
    simulate(0, |seed| async move {
        let world = World::start(seed).await;
        for index in [1, 2] {
            world.stall_disk(index, Duration::from_secs(20));
        }
        let status =
            world.wait_for_status(0, |status| has_alarm(status, 0, AlarmKind::QuorumLost)).await;
        assert_eq!(status.health, ClusterHealth::Unavailable);
        world.wait_for_status(0, is_healthy).await;
    });
}

#[test]
fn sim_impaired_replicas_fail_readiness_and_postpone_removal() {
    simulate(0, |seed| async move {
        let mut world = World::start(seed).await;
        world.add_node().await;
        // Make two nodes report a disk problem by raising their alarms directly. A real disk
        // problem would also stop Raft on those nodes, which this test must avoid.
        let alarms = [1, 2].map(|index| world.node(index).alarms());
        // Raise one disk alarm per Raft group. An alarm that names no group would not work here,
        // because the node would clear it automatically.
        let groups = world.status(0).await.groups;
        let impaired =
            || alarms.iter().flat_map(|node| groups.iter().map(move |group| (node, group.id)));
        for (alarms, group) in impaired() {
            alarms.raise(AlarmKind::DiskRollback, Some(group), "Injected by the test.");
        }
        assert!(
            world.node(1).not_ready_reason().is_some_and(|reason| reason.contains("rolled back"))
        );
        world.start_removal(0).await;
        sleep(Duration::from_secs(20)).await;
        let status = world.status(0).await;
        assert!(status.groups.iter().all(|group| group.healthy().any(|node| node == 1)));
        for (alarms, group) in impaired() {
            alarms.clear(AlarmKind::DiskRollback, Some(group));
        }
        world.finish_removal(0).await;
    });
}

/// Checks for `duration` that all nodes in `indexes` keep their clients.
async fn assert_connected(world: &World, indexes: &[usize], duration: Duration) {
    for _ in 0..duration.as_millis() / 100 {
        for &index in indexes {
            assert_eq!(world.node(index).relay().connectivity(), Connectivity::Connected);
        }
        sleep(Duration::from_millis(100)).await;
    }
}

#[test]
fn sim_only_an_isolated_node_gives_up_its_clients() {
    simulate(0, |seed| async move {
        // With a single shard, each election leaves the nodes without any leader.
        let spec = ClusterSpec::THREE_NODES;
        let mut world = World::start_configured(seed, spec, |config| config.shards = 1).await;
        world.wait_until_balanced().await;
        let leader = world.leader_of(ShardId(0));
        let others = Vec::from_iter((0..3).filter(|index| *index != leader));
        world.fabric.isolate(node_id(leader));
        assert_connected(&world, &[0, 1, 2], Duration::from_secs(7)).await;
        assert_connected(&world, &others, Duration::from_secs(5)).await;
        assert_eq!(world.node(leader).relay().connectivity(), Connectivity::CutOff);
        world.fabric.heal();
        world.wait_until_ready().await;
        // The node is ready as soon as one link is back. The link to the new leader has its own
        // backoff of up to 2 s, and then needs a heartbeat.
        sleep(Duration::from_secs(3)).await;
        assert_connected(&world, &[0, 1, 2], Duration::from_secs(2)).await;
        world.crash(others[0]);
        assert_connected(&world, &[leader, others[1]], Duration::from_secs(12)).await;
    });
}

#[test]
fn sim_both_nodes_of_an_isolated_zone_give_up_their_clients() {
    simulate(0, |seed| async move {
        let world = World::start_with_spec(seed, ClusterSpec::FIVE_NODES).await;
        world.wait_until_balanced().await;
        let (isolated, others) = ([0, 3], [1, 2, 4]);
        let shards = world.topology().shards.len();
        let leads = |shard| isolated.contains(&world.leader_of(shard));
        assert!(world.topology().shards().any(leads), "the isolated zone should have a leader");
        for inside in isolated {
            for outside in others {
                world.fabric.partition(node_id(inside), node_id(outside));
            }
        }
        assert_connected(&world, &others, Duration::from_secs(12)).await;
        // Each node still hears the other, but a leader without its followers serves no request.
        for index in isolated {
            let relay = world.node(index).relay();
            assert_eq!(relay.status().shards_without_leader as usize, shards);
            assert_eq!(relay.connectivity(), Connectivity::CutOff);
        }
    });
}

#[test]
fn sim_nodes_that_keep_a_shard_in_a_minority_are_not_cut_off() {
    simulate(0, |seed| async move {
        let mut world = World::start_with_spec(seed, ClusterSpec::FIVE_NODES).await;
        let voters = world.topology().shards[0].voter_nodes();
        let kept = [voters[0], voters[1]].map(|node| usize::from(node.0) - 1);
        (0..5).filter(|index| !kept.contains(index)).for_each(|index| world.crash(index));
        sleep(Duration::from_secs(12)).await;
        for index in kept {
            assert_eq!(world.node(index).relay().connectivity(), Connectivity::Minority);
        }
    });
}
