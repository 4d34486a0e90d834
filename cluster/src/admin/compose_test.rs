use heliograph_contracts::admin::{AdminError, Alarm, AlarmKind, UpgradeStatus};

use super::*;
use crate::{raft::raft_id, topology::ClusterSettings};

fn topology() -> Topology {
    let member = |id| Member {
        admitted: true,
        ..Member::initial(NodeId(id), format!("n{id}:7400"), String::new())
    };
    let nodes = [1, 2, 3].map(NodeId);
    Topology {
        version: 7,
        // Node 2 left, and joined again.
        members: [1, 3, 2].map(member).to_vec(),
        metadata: Placement::initial(&nodes),
        shards: vec![Placement::initial(&nodes)],
        settings: ClusterSettings::default(),
        features: 0,
    }
}

fn group_report(group: u32, leader: u16, node: u16, term: u64) -> GroupReport {
    GroupReport {
        group,
        term,
        leader: Some(NodeId(leader)),
        is_active_leader: leader == node,
        commit_index: Some(term * 10 + u64::from(node)),
        last_log_index: Some(100),
        learners: Vec::new(),
        voters: Vec::new(),
        is_catching_up: false,
    }
}

/// Node 1 leads meta, node 2 the shard.
fn observation(node: u16) -> NodeObservation {
    let groups = vec![group_report(0, 1, node, 3), group_report(1, 2, node, 4)];
    let report = NodeReport { version: "1.2".into(), groups, ..NodeReport::default() };
    NodeObservation { report: Some(report), silence: Some(Duration::ZERO) }
}

fn status(modify: impl FnOnce(&mut BTreeMap<NodeId, NodeObservation>)) -> ClusterStatus {
    status_with_topology(topology(), modify)
}

fn report_mut(observations: &mut BTreeMap<NodeId, NodeObservation>, node: u16) -> &mut NodeReport {
    observations.get_mut(&NodeId(node)).unwrap().report.as_mut().unwrap()
}

fn healthy_voters(status: &ClusterStatus) -> Vec<Vec<u16>> {
    status.groups.iter().map(|group| group.healthy().collect()).collect()
}

fn status_with_topology(
    topology: Topology,
    modify: impl FnOnce(&mut BTreeMap<NodeId, NodeObservation>),
) -> ClusterStatus {
    let mut observations = (1..=3).map(|node| (NodeId(node), observation(node))).collect();
    modify(&mut observations);
    build_status(&StatusInputs {
        cluster_id: [0xAB; 16],
        local_node: NodeId(3),
        topology: &topology,
        replicas: 3,
        observations,
    })
}

#[test]
fn fully_replicated_cluster_is_healthy() {
    let status = status(|_| {});
    assert_eq!(status.cluster_id, "ab".repeat(16));
    assert_eq!((status.topology_version, status.reported_by), (7, 3));
    assert_eq!(status.health, ClusterHealth::Healthy);
    assert_eq!(status.moves, []);
    assert_eq!(status.progress, None, "its leader did not tell");
    let leads: Vec<_> =
        status.nodes.iter().map(|node| (node.leader_count, node.replica_count)).collect();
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
fn active_alarm_is_listed_and_degrades_cluster() {
    let kind = AlarmKind::ClockJump;
    let alarms = vec![Alarm { node: 2, kind, group: None, detail: "Check the clock.".into() }];
    let status = status(|observations| {
        observations.get_mut(&NodeId(2)).unwrap().report.as_mut().unwrap().alarms = alarms.clone();
    });
    assert_eq!((status.health, status.alarms), (ClusterHealth::Degraded, alarms));
}

#[test]
fn progress_comes_from_metadata_leader() {
    let progress = |remaining| Some(RebalanceProgress { in_progress: 1, done: 2, remaining });
    let status = status(|observations| {
        for node in 1..=3 {
            let report = observations.get_mut(&NodeId(node)).unwrap().report.as_mut().unwrap();
            report.progress = progress(node.into());
        }
    });
    assert_eq!(status.progress, progress(1));
}

#[test]
fn silent_node_is_suspected_then_gone_and_degrades_cluster() {
    for (silence, liveness) in [
        (Some(Duration::from_secs(3)), Liveness::Suspected),
        (Some(Duration::from_secs(31)), Liveness::Gone),
        (None, Liveness::Gone),
    ] {
        let status = status(|observations| {
            observations.insert(NodeId(3), NodeObservation { report: None, silence });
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
fn leaderless_group_makes_cluster_unavailable() {
    let status = status(|observations| {
        observations.remove(&NodeId(2));
    });
    assert_eq!(status.health, ClusterHealth::Unavailable);
    assert_eq!(status.groups[1].leader, None);
    assert_eq!(status.groups[0].leader, Some(1));
}

#[test]
fn leader_with_highest_term_is_reported() {
    let status = status(|observations| {
        let report = observations.get_mut(&NodeId(3)).unwrap().report.as_mut().unwrap();
        report.groups[1] = group_report(1, 3, 3, 5);
    });
    assert_eq!((status.groups[1].leader, status.groups[1].term), (Some(3), 5));
}

#[test]
fn learner_lag_is_reported() {
    let status = status(|observations| {
        let report = observations.get_mut(&NodeId(2)).unwrap().report.as_mut().unwrap();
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
fn group_differing_from_target_placement_is_reported_as_move() {
    let replica = |node| ReplicaStatus { node, incarnation: 0 };
    let mut group = status(|_| {}).groups.remove(1);
    group.target = vec![replica(1), replica(2), replica(4)];
    let expected_move = |behind_entries| MoveStatus {
        group: 1,
        adding: vec![replica(4)],
        removing: vec![replica(3)],
        behind_entries,
    };
    assert_eq!(pending_move(&group), Some(expected_move(None)));
    group.learners = vec![ReplicaLag { replica: replica(4), behind_entries: Some(5) }];
    assert_eq!(pending_move(&group), Some(expected_move(Some(5))));
}

#[test]
fn follower_lag_comes_from_leader_report() {
    let status = status(|observations| {
        let leader = observations.get_mut(&NodeId(2)).unwrap().report.as_mut().unwrap();
        let voters = [(1, Some(60)), (2, Some(100)), (3, None)];
        leader.groups[1].voters =
            voters.map(|(node, matched)| (raft_id(NodeId(node), 0), matched)).into();
    });
    let lags = status.groups[1].followers.iter().map(|lag| (lag.replica.node, lag.behind_entries));
    assert_eq!(lags.collect::<Vec<_>>(), [(1, Some(40)), (3, None)]);
}

#[test]
fn upgrade_waits_for_older_or_silent_nodes() {
    let topology = Topology { features: 0b01, ..topology() };
    let evaluate = |nodes: &[(&str, u64)]| {
        let reported = nodes.iter().map(|&(version, features)| {
            let report = NodeReport { version: version.into(), features, ..<_>::default() };
            NodeObservation { report: Some(report), silence: None }
        });
        let observations = (1..).map(NodeId).zip(reported).collect();
        (
            upgrade::pending_upgrade(&topology, &observations),
            upgrade::features_to_activate(&topology, &observations),
        )
    };
    let pending = |older: &[u16], silent: &[u16]| {
        Some(UpgradeStatus { older: older.into(), unreachable: silent.into() })
    };
    let (old, patched, new) = (("0.2.9", 0b01), ("0.2.10", 0b01), ("0.3.0", 0b11));
    assert_eq!(evaluate(&[old, old, old]), (None, Ok(0b01)));
    assert_eq!(evaluate(&[patched, old, patched]), (None, Err(AdminError::OlderRelease(2))));
    assert_eq!(
        evaluate(&[new, old, old]),
        (pending(&[2, 3], &[]), Err(AdminError::OlderRelease(2)))
    );
    assert_eq!(evaluate(&[new, new]), (pending(&[], &[3]), Err(AdminError::UnknownRelease(3))));
    assert_eq!(evaluate(&[new, new, new]), (pending(&[], &[]), Ok(0b11)));
}

#[test]
fn shard_with_fewer_voters_than_configured_is_degraded() {
    assert_eq!(status(|_| {}).reasons, [""; 0]);
    let shards = vec![Placement::initial(&[NodeId(2)])];
    let status = status_with_topology(Topology { shards, ..topology() }, |_| {});
    assert_eq!(status.health, ClusterHealth::Degraded);
    assert_eq!(status.reasons, ["only 1 of 3 configured voters exist for shard 0"]);
}

#[test]
fn alarm_impairs_only_replicas_in_its_scope() {
    let healthy = |kind, group| {
        let alarm = Alarm { node: 3, kind, group, detail: String::new() };
        healthy_voters(&status(|observations| report_mut(observations, 3).alarms.push(alarm)))
    };
    assert_eq!(healthy(AlarmKind::DiskStalled, None), [[1, 2], [1, 2]]);
    assert_eq!(healthy(AlarmKind::BlobsMissing, Some(1)), [vec![1, 2, 3], vec![1, 2]]);
    assert_eq!(healthy(AlarmKind::ConfigDrift, None), [[1, 2, 3], [1, 2, 3]]);
}

#[test]
fn responding_node_with_unusable_replica_is_named_in_reasons() {
    let check = |modify: fn(&mut NodeReport), expected: &str| {
        let status = status(|observations| modify(report_mut(observations, 3)));
        assert_eq!(status.health, ClusterHealth::Degraded, "{expected}");
        assert_eq!(healthy_voters(&status)[1], [1, 2], "{expected}");
        assert_eq!(status.reasons[0], format!("node 3 is unhealthy in {expected}"));
    };
    check(|report| report.disk_failed = true, "meta, shard 0: the disk has failed");
    check(|report| report.sync_pending = true, "meta, shard 0: a disk sync has not returned yet");
    check(|report| report.corrupt_groups = vec![1], "shard 0: a replica is corrupt");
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
    topology.shards[0].reseed(NodeId(3)).unwrap();
    assert_eq!(healthy_voters(&status_with_topology(topology, |_| {}))[1], [1, 2]);
}

#[test]
fn partition_between_two_followers_degrades_cluster() {
    let status = status(|observations| {
        for node in 1..=3 {
            report_mut(observations, node).groups[0] = group_report(0, 2, node, 3);
        }
        report_mut(observations, 1).silent_peers = vec![NodeId(3)];
    });
    assert_eq!(status.health, ClusterHealth::Degraded);
    assert_eq!(status.reasons, ["node 1 receives no heartbeats from node 3"]);
}
