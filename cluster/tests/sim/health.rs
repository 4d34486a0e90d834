//! Stalled disks, and the check that status says `healthy` only when that is true.

use std::{ops::Range, time::Duration};

use heliograph_contracts::admin::{
    AdminCommand, AlarmKind, ClusterHealth, ClusterStatus, DrainEnd, NodeState,
};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    faults::Fault,
    for_each_seed,
    seeds::seeds_or,
    simulate,
    world::{NODES, World, node_id},
};

/// The time that status has to notice a stalled disk or a partition. A crash must show at once.
const DETECTION: Duration = Duration::from_secs(4);
/// The watchdog's probe interval and timeout, plus time for the elections.
const STEP_DOWN: Duration = Duration::from_secs(8);

/// An injected fault and the time during which it was certainly in force.
#[derive(Debug)]
pub(crate) struct Outage {
    pub(crate) fault: Fault,
    pub(crate) during: Range<Duration>,
}

/// One response to a status request.
#[derive(Debug)]
pub(crate) struct Observation {
    during: Range<Duration>,
    is_healthy: bool,
    /// The voters of each group, as node indexes.
    voters: Vec<Vec<usize>>,
}

impl Observation {
    pub(crate) fn of(status: &ClusterStatus, during: Range<Duration>) -> Self {
        let groups = status.groups.iter();
        let voters = groups
            .map(|group| group.held.iter().map(|voter| usize::from(voter.node) - 1).collect());
        let is_healthy = status.health == ClusterHealth::Healthy;
        Self { during, is_healthy, voters: voters.collect() }
    }

    /// Returns whether status said `healthy` although losing one node would have stopped a group.
    fn is_false(&self, outages: &[Outage]) -> bool {
        let in_force = outages.iter().filter(|Outage { fault, during }| {
            let grace = if matches!(fault, Fault::Crash(_)) { Duration::ZERO } else { DETECTION };
            during.start + grace <= self.during.start && self.during.end <= during.end
        });
        let faults: Vec<_> = in_force.map(|outage| outage.fault).collect();
        let survives_any_loss =
            |voters: &Vec<usize>| voters.iter().all(|lost| has_quorum(voters, *lost, &faults));
        self.is_healthy && !self.voters.iter().all(survives_any_loss)
    }
}

/// Returns whether some voter can replicate to a majority without the node `lost`.
fn has_quorum(voters: &[usize], lost: usize, faults: &[Fault]) -> bool {
    let can_replicate = |leader: usize, follower: usize| {
        let pair = [leader, follower];
        let interferes = |fault: &Fault| match fault {
            Fault::Crash(node) | Fault::StallDisk(node, _) | Fault::Isolate(node) => {
                pair.contains(node)
            }
            Fault::Partition(a, b) | Fault::OneWay(a, b) => pair.contains(a) && pair.contains(b),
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
    let at = Duration::from_secs;
    let is_false = |fault, asked, voters: &[usize]| {
        let (during, voters) = (at(asked)..at(asked + 1), vec![voters.to_vec()]);
        let outage = Outage { fault, during: at(10)..at(30) };
        Observation { during, is_healthy: true, voters }.is_false(&[outage])
    };
    let stall = Fault::StallDisk(0, at(20));
    for fault in [stall, Fault::Crash(0), Fault::Isolate(1), Fault::OneWay(1, 2)] {
        assert!(is_false(fault, 20, &[0, 1, 2]), "{fault:?}");
        assert!(!is_false(fault, 20, &[0, 1, 2, 3, 4]), "five voters tolerate {fault:?}");
        assert!(!is_false(fault, 5, &[0, 1, 2]) && !is_false(fault, 30, &[0, 1, 2]), "{fault:?}");
    }
    assert!(!is_false(stall, 11, &[0, 1, 2]), "a stall takes time to detect");
    assert!(is_false(Fault::Crash(0), 11, &[0, 1, 2]), "a crash does not");
    assert!(is_false(Fault::Heal, 5, &[0, 1]), "two voters tolerate no loss");
}

#[test]
fn sim_status_is_healthy_only_if_any_one_node_can_be_lost() {
    for_each_seed(seeds_or(0..1), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            let (node, hold) = (seed as usize % NODES, Duration::from_secs(8));
            let other = (node + 1) % NODES;
            let faults =
                [Fault::StallDisk(node, hold), Fault::OneWay(node, other), Fault::Crash(other)];
            let (outages, observations) = world.observe_faults(&faults, hold).await;
            let wrong = observations.iter().find(|seen| seen.is_false(&outages));
            assert!(wrong.is_none(), "seed {seed}: {wrong:?} during {outages:?}");
            assert!(observations.iter().any(|seen| seen.is_healthy), "seed {seed}: never healthy");
            world.heal_and_settle().await;
            world.check().await;
        });
    });
}

#[test]
fn sim_idle_node_with_stalled_disk_steps_down_and_recovers() {
    for_each_seed(seeds_or(0..3), |seed| {
        simulate(seed, |seed| async move {
            let world = World::start(seed).await;
            world.balanced().await;
            let stalled = seed as usize % NODES;
            world.stall_disk(stalled, STEP_DOWN * 2);
            world.check_licences(STEP_DOWN).await;
            assert_eq!(world.node(stalled).not_ready_reason(), Some("the disk is stalled"));
            for index in 0..NODES {
                let status = world.status(index).await;
                assert_eq!(status.health, ClusterHealth::Degraded, "seed {seed}: {status:?}");
                assert_eq!(status.nodes[stalled].leads, 0, "seed {seed}");
                assert!(has_alarm(&status, stalled, AlarmKind::DiskStalled), "seed {seed}");
                assert!(status.groups.iter().all(|group| group.healthy().count() == 2));
            }
            world.check_licences(STEP_DOWN * 2).await;
            world.await_status(stalled, is_healthy).await;
            world.balanced().await;
        });
    });
}

#[test]
fn sim_stalled_metadata_leader_still_serves_operators() {
    simulate(0, |seed| async move {
        let world = World::start(seed).await;
        let leader = world.await_status(0, is_healthy).await.groups[0].leader.unwrap();
        let stalled = usize::from(leader) - 1;
        world.stall_disk(stalled, Duration::from_secs(3600));
        sleep(STEP_DOWN).await;
        let drain = AdminCommand::Drain { node: leader, until: DrainEnd::Undrain };
        let admin = world.node(stalled).admin();
        let change = admin.change(drain, Instant::now() + STEP_DOWN);
        timeout(STEP_DOWN, change).await.expect("the request does not hang").unwrap();
        world
            .await_status(stalled, |status| status.nodes[stalled].state == NodeState::Draining)
            .await;
    });
}

#[test]
fn sim_slow_sync_shows_in_status_but_is_not_a_stall() {
    simulate(0, |seed| async move {
        let world = World::start(seed).await;
        world.await_status(0, is_healthy).await;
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
fn sim_accepted_messages_survive_a_stalled_disk_among_other_faults() {
    for_each_seed(seeds_or(0..2), |seed| {
        simulate(seed, |seed| async move {
            let mut world = World::start(seed).await;
            world.stall_disk(seed as usize % NODES, Duration::from_secs(12));
            sleep(Duration::from_secs(3)).await;
            world.run_with_faults(Duration::from_secs(10)).await;
            world.heal_and_settle().await;
            world.check().await;
            world.check_nobody_began_anew();
        });
    });
}

#[test]
fn sim_two_stalled_disks_raise_the_quorum_alarm() {
    simulate(0, |seed| async move {
        let world = World::start(seed).await;
        for index in [1, 2] {
            world.stall_disk(index, Duration::from_secs(20));
        }
        let status =
            world.await_status(0, |status| has_alarm(status, 0, AlarmKind::QuorumLost)).await;
        assert_eq!(status.health, ClusterHealth::Unavailable);
        world.await_status(0, is_healthy).await;
    });
}

#[test]
fn sim_impaired_replicas_fail_readiness_and_postpone_a_removal() {
    simulate(0, |seed| async move {
        let mut world = World::start(seed).await;
        world.grow().await;
        // The simulation raises the alarm directly. Unlike a stall, it leaves Raft running.
        let alarms = [1, 2].map(|index| world.node(index).alarms());
        // The alarm is raised per group, because a node clears its own node-wide alarm.
        let groups = world.status(0).await.groups;
        let impaired =
            || alarms.iter().flat_map(|node| groups.iter().map(move |group| (node, group.id)));
        for (alarms, group) in impaired() {
            alarms.raise(AlarmKind::DiskRollback, Some(group), "Injected by the test.");
        }
        assert!(world.node(1).not_ready_reason().is_some_and(|why| why.contains("rolled back")));
        world.send_away(0).await;
        sleep(Duration::from_secs(20)).await;
        let status = world.status(0).await;
        assert!(status.groups.iter().all(|group| group.healthy().any(|node| node == 1)));
        for (alarms, group) in impaired() {
            alarms.clear(AlarmKind::DiskRollback, Some(group));
        }
        world.forget(0).await;
    });
}
