use heliograph_contracts::admin::{AdminError, Alarm, AlarmKind, Upgrade};

use super::*;
use crate::{raft::raft_id, topology::Settings};

fn topology() -> Topology {
    let member = |id| Member {
        admitted: true,
        ..Member::first(NodeId(id), format!("n{id}:7400"), String::new())
    };
    let nodes = [1, 2, 3].map(NodeId);
    Topology {
        version: 7,
        // Node 2 left, and joined again.
        members: [1, 3, 2].map(member).to_vec(),
        meta: Placement::formed(&nodes),
        shards: vec![Placement::formed(&nodes)],
        settings: Settings::default(),
        features: 0,
    }
}

fn group_report(group: u32, leader: u16, node: u16, term: u64) -> GroupReport {
    GroupReport {
        group,
        term,
        leader: Some(NodeId(leader)),
        acts: leader == node,
        committed: Some(term * 10 + u64::from(node)),
        last: Some(100),
        learners: Vec::new(),
        voters: Vec::new(),
        is_catching_up: false,
    }
}

/// Node 1 leads meta, node 2 the shard.
fn heard(node: u16) -> Heard {
    let groups = vec![group_report(0, 1, node, 3), group_report(1, 2, node, 4)];
    let report = NodeReport { version: "1.2".into(), groups, ..NodeReport::default() };
    Heard { report: Some(report), silence: Some(Duration::ZERO) }
}

fn status(change: impl FnOnce(&mut BTreeMap<NodeId, Heard>)) -> ClusterStatus {
    status_of(topology(), change)
}

fn report_of(heard: &mut BTreeMap<NodeId, Heard>, node: u16) -> &mut NodeReport {
    heard.get_mut(&NodeId(node)).unwrap().report.as_mut().unwrap()
}

fn healthy_voters(status: &ClusterStatus) -> Vec<Vec<u16>> {
    status.groups.iter().map(|group| group.healthy().collect()).collect()
}

fn status_of(
    topology: Topology,
    change: impl FnOnce(&mut BTreeMap<NodeId, Heard>),
) -> ClusterStatus {
    let mut heard = (1..=3).map(|node| (NodeId(node), heard(node))).collect();
    change(&mut heard);
    compose(&Known {
        cluster_id: [0xAB; 16],
        asked: NodeId(3),
        topology: &topology,
        replicas: 3,
        heard,
    })
}

#[test]
fn a_whole_cluster_is_healthy() {
    let status = status(|_| {});
    assert_eq!(status.cluster_id, "ab".repeat(16));
    assert_eq!((status.topology_version, status.answered_by), (7, 3));
    assert_eq!(status.health, ClusterHealth::Healthy);
    assert_eq!(status.moves, []);
    assert_eq!(status.progress, None, "its leader did not tell");
    let leads: Vec<_> = status.nodes.iter().map(|node| (node.leads, node.holds)).collect();
    assert_eq!(leads, [(1, 2), (1, 2), (0, 2)]);
    assert!(status.nodes.is_sorted_by_key(|node| node.id));
    assert!(status.nodes.iter().all(|node| node.ready && node.silent_ms.is_none()));
    let shard = &status.groups[1];
    assert_eq!((shard.name.as_str(), shard.leader, shard.term), ("shard 0", Some(2), 4));
    assert_eq!(shard.commit_index, Some(43));
    assert_eq!(shard.acting_term.is_some(), shard.leader.is_some());
    assert_eq!(shard.live.len(), 3);
}

#[test]
fn active_alarm_is_listed_and_degrades_the_cluster() {
    let kind = AlarmKind::ClockJump;
    let alarms = vec![Alarm { node: 2, kind, group: None, detail: "Check the clock.".into() }];
    let status = status(|heard| {
        heard.get_mut(&NodeId(2)).unwrap().report.as_mut().unwrap().alarms = alarms.clone();
    });
    assert_eq!((status.health, status.alarms), (ClusterHealth::Degraded, alarms));
}

#[test]
fn progress_is_what_the_leader_of_meta_tells() {
    let progress = |to_do| Some(Progress { under_way: 1, done: 2, to_do });
    let status = status(|heard| {
        for node in 1..=3 {
            let report = heard.get_mut(&NodeId(node)).unwrap().report.as_mut().unwrap();
            report.progress = progress(node.into());
        }
    });
    assert_eq!(status.progress, progress(1));
}

#[test]
fn a_silent_node_is_suspected_then_gone_and_the_cluster_degraded() {
    for (silence, liveness) in [
        (Some(Duration::from_secs(3)), Liveness::Suspected),
        (Some(Duration::from_secs(31)), Liveness::Gone),
        (None, Liveness::Gone),
    ] {
        let status = status(|heard| {
            heard.insert(NodeId(3), Heard { report: None, silence });
        });
        assert_eq!(status.health, ClusterHealth::Degraded);
        let node = &status.nodes[2];
        assert_eq!(node.liveness, liveness);
        assert_eq!(node.silent_ms, silence.map(|time| time.as_millis() as u64));
        assert_eq!((node.ready, node.reason.as_deref()), (false, Some("it does not answer")));
        assert_eq!(status.groups[1].live, [1, 2]);
    }
}

#[test]
fn without_a_leader_the_cluster_is_unavailable() {
    let status = status(|heard| {
        heard.remove(&NodeId(2));
    });
    assert_eq!(status.health, ClusterHealth::Unavailable);
    assert_eq!(status.groups[1].leader, None);
    assert_eq!(status.groups[0].leader, Some(1));
}

#[test]
fn of_two_that_say_they_lead_the_later_term_counts() {
    let status = status(|heard| {
        let report = heard.get_mut(&NodeId(3)).unwrap().report.as_mut().unwrap();
        report.groups[1] = group_report(1, 3, 3, 5);
    });
    assert_eq!((status.groups[1].leader, status.groups[1].term), (Some(3), 5));
}

#[test]
fn learners_tell_how_far_they_are() {
    let status = status(|heard| {
        let report = heard.get_mut(&NodeId(2)).unwrap().report.as_mut().unwrap();
        report.groups[1].learners =
            vec![(raft_id(NodeId(4), 1), Some(60)), (raft_id(NodeId(5), 0), None)];
    });
    let replica = |node, incarnation| ReplicaStatus { node, incarnation };
    assert_eq!(
        status.groups[1].learners,
        [
            ReplicaLag { replica: replica(4, 1), behind_entries: Some(40) },
            ReplicaLag { replica: replica(5, 0), behind_entries: None },
        ]
    );
}

#[test]
fn a_group_that_is_not_where_it_should_be_is_a_move() {
    let replica = |node| ReplicaStatus { node, incarnation: 0 };
    let mut group = status(|_| {}).groups.remove(1);
    group.target = vec![replica(1), replica(2), replica(4)];
    let moving = |behind_entries| MoveStatus {
        group: 1,
        adding: vec![replica(4)],
        removing: vec![replica(3)],
        behind_entries,
    };
    assert_eq!(move_of(&group), Some(moving(None)));
    group.learners = vec![ReplicaLag { replica: replica(4), behind_entries: Some(5) }];
    assert_eq!(move_of(&group), Some(moving(Some(5))));
}

#[test]
fn followers_are_as_far_behind_as_their_leader_says() {
    let status = status(|heard| {
        let leader = heard.get_mut(&NodeId(2)).unwrap().report.as_mut().unwrap();
        let voters = [(1, Some(60)), (2, Some(100)), (3, None)];
        leader.groups[1].voters = voters.map(|(node, has)| (raft_id(NodeId(node), 0), has)).into();
    });
    let lags = status.groups[1].followers.iter().map(|lag| (lag.replica.node, lag.behind_entries));
    assert_eq!(lags.collect::<Vec<_>>(), [(1, Some(40)), (3, None)]);
}

#[test]
fn an_upgrade_waits_for_who_is_older_or_silent() {
    let topology = Topology { features: 0b01, ..topology() };
    let judge = |nodes: &[(&str, u64)]| {
        let told = nodes.iter().map(|&(version, features)| {
            let report = NodeReport { version: version.into(), features, ..<_>::default() };
            Heard { report: Some(report), silence: None }
        });
        let heard = (1..).map(NodeId).zip(told).collect();
        (upgrade::unfinished(&topology, &heard), upgrade::finish(&topology, &heard))
    };
    let waits = |older: &[u16], silent: &[u16]| {
        Some(Upgrade { older: older.into(), silent: silent.into() })
    };
    let (old, mended, new) = (("0.2.9", 0b01), ("0.2.10", 0b01), ("0.3.0", 0b11));
    assert_eq!(judge(&[old, old, old]), (None, Ok(0b01)));
    assert_eq!(judge(&[mended, old, mended]), (None, Err(AdminError::OlderRelease(2))));
    assert_eq!(judge(&[new, old, old]), (waits(&[2, 3], &[]), Err(AdminError::OlderRelease(2))));
    assert_eq!(judge(&[new, new]), (waits(&[], &[3]), Err(AdminError::UnknownRelease(3))));
    assert_eq!(judge(&[new, new, new]), (waits(&[], &[]), Ok(0b11)));
}

#[test]
fn shard_with_fewer_voters_than_configured_is_degraded() {
    assert_eq!(status(|_| {}).reasons, [""; 0]);
    let shards = vec![Placement::formed(&[NodeId(2)])];
    let status = status_of(Topology { shards, ..topology() }, |_| {});
    assert_eq!(status.health, ClusterHealth::Degraded);
    assert_eq!(status.reasons, ["only 1 of 3 configured voters exist for shard 0"]);
}

#[test]
fn alarm_impairs_only_the_replicas_in_its_scope() {
    let healthy = |kind, group| {
        let alarm = Alarm { node: 3, kind, group, detail: String::new() };
        healthy_voters(&status(|heard| report_of(heard, 3).alarms.push(alarm)))
    };
    assert_eq!(healthy(AlarmKind::DiskStalled, None), [[1, 2], [1, 2]]);
    assert_eq!(healthy(AlarmKind::BlobsMissing, Some(1)), [vec![1, 2, 3], vec![1, 2]]);
    assert_eq!(healthy(AlarmKind::ConfigDrift, None), [[1, 2, 3], [1, 2, 3]]);
}

#[test]
fn responding_node_with_an_unusable_replica_is_named_as_the_reason() {
    let check = |change: fn(&mut NodeReport), expected: &str| {
        let status = status(|heard| change(report_of(heard, 3)));
        assert_eq!(status.health, ClusterHealth::Degraded, "{expected}");
        assert_eq!(healthy_voters(&status)[1], [1, 2], "{expected}");
        assert_eq!(status.reasons[0], format!("node 3 is unhealthy in {expected}"));
    };
    check(|report| report.disk_failed = true, "meta, shard 0: the disk has failed");
    check(|report| report.sync_pending = true, "meta, shard 0: a disk sync has not returned yet");
    check(|report| report.damaged = vec![1], "shard 0: a replica is corrupt");
    check(|report| report.groups.truncate(1), "shard 0: a replica is not running");
    check(
        |report| report.groups[1].is_catching_up = true,
        "shard 0: a replica is catching up with its leader",
    );
    check(
        |report| report.silent_peers = vec![NodeId(2)],
        "shard 0: a replica has no connection to its leader",
    );
}

#[test]
fn reseeded_replica_is_unhealthy_until_it_votes() {
    let mut topology = topology();
    topology.shards[0].renew(NodeId(3)).unwrap();
    assert_eq!(healthy_voters(&status_of(topology, |_| {}))[1], [1, 2]);
}

#[test]
fn partition_between_two_followers_degrades_the_cluster() {
    let status = status(|heard| {
        for node in 1..=3 {
            report_of(heard, node).groups[0] = group_report(0, 2, node, 3);
        }
        report_of(heard, 1).silent_peers = vec![NodeId(3)];
    });
    assert_eq!(status.health, ClusterHealth::Degraded);
    assert_eq!(status.reasons, ["node 1 receives no heartbeats from node 3"]);
}
