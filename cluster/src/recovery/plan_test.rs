use super::*;
use crate::{
    member::Member,
    raft::raft_id,
    replica::Placement,
    topology::{ClusterSettings, Topology},
};

fn node(id: u16) -> NodeId {
    NodeId(id)
}

fn raft_ids(nodes: &[u16]) -> BTreeSet<u64> {
    nodes.iter().map(|id| raft_id(node(*id), 0)).collect()
}

fn replica_report(id: u16, last: (u64, u64), voters: &[u16]) -> ReplicaReport {
    ReplicaReport {
        node: node(id),
        last_term: last.0,
        last_index: last.1,
        applied_index: 1,
        term: last.0,
        voters: vec![raft_ids(voters)],
        learners: BTreeSet::new(),
    }
}

/// Five nodes; meta on all, one shard on 1, 2, 3.
fn survey(meta: Vec<ReplicaReport>, shard: Vec<ReplicaReport>) -> Survey {
    let ids: Vec<_> = (1..=5).map(node).collect();
    let member = |id: &NodeId| Member::initial(*id, format!("n{id}:1"), String::new());
    let topology = Topology {
        version: 1,
        members: ids.iter().map(member).collect(),
        metadata: Placement::initial(&ids),
        shards: vec![Placement::initial(&ids[..3])],
        settings: ClusterSettings::default(),
        features: 0,
    };
    let mut groups = std::collections::BTreeMap::from([(METADATA_GROUP, meta)]);
    if !shard.is_empty() {
        groups.insert(GroupId(1), shard);
    }
    Survey { groups, topology }
}

const ALL_NODES: [u16; 5] = [1, 2, 3, 4, 5];

#[test]
fn lost_group_recovers_from_longest_log() {
    let meta = vec![replica_report(2, (4, 9), &ALL_NODES), replica_report(1, (4, 8), &ALL_NODES)];
    let shard =
        vec![replica_report(1, (7, 50), &[1, 2, 3]), replica_report(2, (7, 49), &[1, 2, 3])];
    let plan = plan(&survey(meta, shard), &[node(1), node(2)]).unwrap();
    assert_eq!(plan.removed, [node(3), node(4), node(5)]);
    let meta = plan.meta();
    assert!(meta.lost_quorum);
    assert_eq!((meta.source_node, meta.forced_term), (node(2), 4 + FORCED_TERM_OFFSET));
    assert_eq!(meta.survivors, [node(1), node(2)]);
    assert_eq!(meta.lost, [node(3), node(4), node(5)]);
    let shard = &plan.groups[1];
    assert!(!shard.lost_quorum, "two of its three voters are left");
    assert_eq!(plan.lost_groups().count(), 1);
}

#[test]
fn metadata_with_quorum_is_forced_only_if_source_cannot_be_outvoted() {
    let shard = || vec![replica_report(1, (7, 50), &[1, 2, 3])];
    let three = || [1, 4, 5].map(|id| replica_report(id, (4, 9), &ALL_NODES)).to_vec();
    let plan_of = |survey: &Survey, nodes: &[u16]| {
        plan(survey, &nodes.iter().map(|id| node(*id)).collect::<Vec<_>>())
    };
    let recovered = plan_of(&survey(three(), shard()), &[1, 4, 5]).unwrap();
    assert!(!recovered.meta().lost_quorum);
    assert!(recovered.groups[1].lost_quorum);
    let mut four = three();
    four.push(replica_report(3, (4, 9), &ALL_NODES));
    let mut survey = survey(four, shard());
    survey.groups.insert(GroupId(1), vec![replica_report(3, (1, 1), &[1, 2, 3])]);
    let rejected = plan_of(&survey, &[1, 3, 4, 5]);
    assert!(matches!(rejected, Err(RecoveryError::TooManyMetadataSurvivors)), "{rejected:?}");
}

#[test]
fn unnecessary_or_impossible_recovery_is_rejected() {
    let three = || [1, 2, 3].map(|id| replica_report(id, (4, 9), &ALL_NODES)).to_vec();
    let shard = || [1, 2].map(|id| replica_report(id, (1, 1), &[1, 2, 3])).to_vec();
    let nodes = [node(1), node(2), node(3)];
    let not_needed = plan(&survey(three(), shard()), &nodes);
    assert!(matches!(not_needed, Err(RecoveryError::QuorumNotLost)), "{not_needed:?}");
    let no_survivor = plan(&survey(three(), vec![]), &nodes);
    assert!(matches!(no_survivor, Err(RecoveryError::NoSurvivor { .. })), "{no_survivor:?}");
    let unknown = plan(&survey(three(), shard()), &[node(1), node(9)]);
    assert!(matches!(unknown, Err(RecoveryError::UnknownNode(NodeId(9)))), "{unknown:?}");
}

#[test]
fn non_voter_is_not_chosen_as_source() {
    let meta = vec![replica_report(1, (4, 8), &ALL_NODES)];
    let shard =
        vec![replica_report(4, (9, 99), &[1, 2, 3]), replica_report(1, (7, 50), &[1, 2, 3])];
    let plan = plan(&survey(meta, shard), &[node(1), node(4)]).unwrap();
    assert_eq!(plan.groups[1].source_node, node(1));
    assert_eq!(plan.groups[1].survivors, [node(1)]);
}

#[test]
fn joint_consensus_needs_majority_of_both_voter_sets() {
    let mut joint = replica_report(1, (7, 50), &[1, 2, 3]);
    joint.voters.push(raft_ids(&[1, 4, 5]));
    let second = ReplicaReport { node: node(2), ..joint.clone() };
    let meta = [1, 2].map(|id| replica_report(id, (4, 9), &ALL_NODES)).to_vec();
    let plan = plan(&survey(meta, vec![joint, second]), &[node(1), node(2)]).unwrap();
    assert!(plan.groups[1].lost_quorum);
}
