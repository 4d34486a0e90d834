//! Tests for admission without a join token, and for the record of removed nodes.

use heliograph_storage::{GroupId, MemoryRows};
use heliograph_transport::NodeId;

use super::{
    Enrollment, MetadataCommand as C, MetadataOutcome as O, MetadataStateMachine,
    group_ids::METADATA_GROUP,
    group_placement::{Placement, Replica},
    member::{ClusterMember, MemberState},
    settings::ClusterSettings,
    topology::Topology,
};

/// A cluster of the nodes 1 to 3. The storage id of node `n` is `[n; 16]`.
struct Cluster(MetadataStateMachine, MemoryRows);

impl Cluster {
    fn new() -> Self {
        let member = |id: u8| ClusterMember {
            admitted: true,
            storage_id: Some([id; 16]),
            ..ClusterMember::initial(NodeId(id.into()), format!("node-{id}:1"), String::new())
        };
        let placement = Placement::initial(&[1, 2, 3].map(NodeId));
        let mut cluster = Self(MetadataStateMachine::default(), MemoryRows::default());
        cluster.apply(C::Bootstrap(Box::new(Topology {
            version: 1,
            members: (1..=3).map(member).collect(),
            metadata: placement.clone(),
            shards: vec![placement],
            settings: ClusterSettings::default(),
            features: 0,
            extensions: Default::default(),
        })));
        cluster
    }

    fn apply(&mut self, command: C) -> O {
        self.0.apply(&mut self.1, command)
    }

    fn want(&mut self, nodes: u16) {
        let mut desired = self.0.topology().unwrap().extensions.desired.clone();
        desired.nodes = Some((1..=nodes).collect());
        assert_eq!(self.apply(C::Apply(Box::new(desired))), O::Done);
    }

    fn enroll(&mut self, node: u16, disk: u8, replaces: Option<u8>) -> O {
        self.apply(C::Enroll(Enrollment {
            node: NodeId(node),
            address: format!("node-{node}:1"),
            zone: String::new(),
            storage_id: [disk; 16],
            replaces: replaces.map(|disk| [disk; 16]),
        }))
    }

    fn invite(&mut self, node: u16) -> O {
        let (address, zone) = (format!("node-{node}:1"), String::new());
        self.apply(C::Invite { node: NodeId(node), address, zone, token_hash: None })
    }

    fn recover_on_node_1(&mut self) {
        let voters = vec![Replica { node: NodeId(1), incarnation: 0 }];
        let groups = vec![(METADATA_GROUP, voters.clone()), (GroupId(1), voters)];
        assert_eq!(self.apply(C::Recover { removed: vec![NodeId(2), NodeId(3)], groups }), O::Done);
    }
}

#[test]
fn only_a_wanted_node_is_enrolled_and_only_with_one_disk() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.enroll(4, 40, None), O::NotWanted);
    cluster.want(4);
    assert_eq!(cluster.enroll(5, 50, None), O::NotWanted);
    assert_eq!(cluster.enroll(4, 40, None), O::Done);
    assert_eq!(cluster.enroll(4, 40, None), O::Done);
    assert_eq!(cluster.enroll(4, 41, None), O::StorageIdMismatch);
}

#[test]
fn replacement_gives_new_raft_ids_once_and_keeps_a_majority() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.enroll(2, 20, Some(2)), O::Done);
    for (_, placement) in cluster.0.topology().unwrap().placements() {
        assert!(placement.replica_of(NodeId(2)).unwrap().incarnation > 0);
    }
    assert_eq!(cluster.enroll(2, 21, Some(2)), O::StorageIdMismatch);
    assert_eq!(cluster.enroll(3, 30, Some(3)), O::WouldLoseMajority(METADATA_GROUP));
}

#[test]
fn disk_is_not_replaced_while_a_replica_moves_away_from_it() {
    let mut cluster = Cluster::new();
    let (group, target) = (GroupId(1), vec![NodeId(1), NodeId(3)]);
    assert_eq!(cluster.apply(C::SetTarget { group, target, expected_version: 0 }), O::Done);
    assert_eq!(cluster.enroll(2, 20, Some(2)), O::StillHostsReplica(group));
}

#[test]
fn decommissioned_disk_is_never_admitted_again() {
    let (mut cluster, node) = (Cluster::new(), NodeId(4));
    cluster.want(4);
    assert_eq!(cluster.enroll(4, 40, None), O::Done);
    assert_eq!(cluster.apply(C::Remove { node }), O::Done);
    assert_eq!(cluster.invite(4), O::Done);
    let admit =
        |disk| C::Admit { node, incarnation: 0, storage_id: Some([disk; 16]), token_hash: None };
    assert_eq!(cluster.apply(admit(40)), O::StorageIdMismatch);
    assert_eq!(cluster.apply(admit(41)), O::Done);
    assert!(cluster.0.topology().unwrap().extensions.removed.is_empty());
}

#[test]
fn id_that_recovery_removed_gets_no_token_but_can_be_wanted_again() {
    let mut cluster = Cluster::new();
    cluster.recover_on_node_1();
    assert_eq!(cluster.invite(2), O::RemovedByRecovery(NodeId(2)));
    assert!(!cluster.0.topology().unwrap().was_decommissioned(NodeId(2), [2; 16]));
    cluster.want(3);
    assert_eq!(cluster.enroll(2, 20, None), O::Done);
}

#[test]
fn removal_of_a_lost_node_cannot_be_canceled() {
    let (mut cluster, node) = (Cluster::new(), NodeId(3));
    assert_eq!(cluster.apply(C::Recover { removed: vec![node], groups: Vec::new() }), O::Done);
    let set = |state| C::SetState { node, state, down: vec![] };
    assert_eq!(cluster.apply(set(MemberState::Active)), O::RemovedByRecovery(node));
    assert_eq!(cluster.apply(set(MemberState::Leaving)), O::Done);
}

#[test]
fn lost_node_that_still_has_replicas_rejoins_once_it_is_wanted() {
    let (mut cluster, node) = (Cluster::new(), NodeId(3));
    cluster.want(3);
    assert_eq!(cluster.apply(C::Recover { removed: vec![node], groups: Vec::new() }), O::Done);
    assert_eq!(cluster.enroll(3, 30, None), O::NotWanted);
    cluster.want(3);
    assert_eq!(cluster.enroll(3, 30, None), O::Done);
    let topology = cluster.0.topology().unwrap();
    assert!(topology.member(node).unwrap().can_host_replicas());
    assert!(topology.placements().all(|(_, it)| it.replica_of(node).unwrap().incarnation > 0));
}
