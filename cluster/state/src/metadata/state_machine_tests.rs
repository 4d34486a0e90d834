//! Tests for metadata commands and their encoding.

use heliograph_cluster_api::SettingValues;
use heliograph_storage::{GroupId, MemoryRows};
use heliograph_transport::NodeId;

use super::{MetadataCommand as C, MetadataOutcome as O, MetadataStateMachine};
use crate::{
    machine::ShardConfig,
    metadata::{
        group_ids::METADATA_GROUP,
        group_placement::{Placement, Replica},
        member::{ClusterMember, MemberState},
        settings::ClusterSettings,
        topology::Topology,
    },
};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C3: NodeId = NodeId(300);
const D: NodeId = NodeId(4);
const SHARD: GroupId = GroupId(1);
const STORAGE_ID: Option<[u8; 16]> = Some([7; 16]);
const TOKEN: Option<[u8; 32]> = Some([9; 32]);

fn topology() -> Topology {
    let member = |id: NodeId, incarnation, admitted| ClusterMember {
        incarnation,
        admitted,
        ..ClusterMember::initial(id, format!("node-{id}:7400"), String::new())
    };
    Topology {
        version: 7,
        members: vec![member(A, 0, true), member(B, 0, true), member(C3, 2, false)],
        metadata: Placement::initial(&[A, B, C3]),
        shards: vec![Placement::initial(&[A, B, C3]), Placement::initial(&[B, C3, A])],
        settings: ClusterSettings {
            routing_key: [0xAA; 32],
            digest_key: [0xBB; 32],
            // Use a maximum TTL of 90 days, because the fixture was written with that value.
            shard_config: ShardConfig { max_ttl_ms: 90 * 86_400_000, ..ShardConfig::default() },
            ..ClusterSettings::default()
        },
        features: 0,
        extensions: Default::default(),
    }
}

struct Harness {
    rows: MemoryRows,
    machine: MetadataStateMachine,
}

impl Harness {
    fn new() -> Self {
        let mut harness =
            Self { rows: MemoryRows::default(), machine: MetadataStateMachine::default() };
        assert_eq!(harness.apply(C::Bootstrap(Box::new(topology()))), O::Done);
        assert_eq!(harness.apply(admit(C3, 2, None)), O::Done);
        harness
    }

    /// Creates a harness in which node D has joined with a token.
    fn with_node_d() -> Self {
        let mut harness = Self::new();
        assert_eq!(harness.apply(invite(D)), O::Done);
        assert_eq!(harness.apply(admit(D, 0, TOKEN)), O::Done);
        harness
    }

    /// Encodes, decodes and applies a command, then checks that the stored rows match the in-memory
    /// topology.
    fn apply(&mut self, command: C) -> O {
        let command = C::decode(&command.encode()).unwrap();
        let outcome = self.machine.apply(&mut self.rows, command);
        let reloaded = MetadataStateMachine::load(&self.rows).unwrap();
        assert_eq!(reloaded.topology(), self.machine.topology());
        outcome
    }

    fn topology(&self) -> &Topology {
        self.machine.topology().unwrap()
    }

    fn shard(&self) -> &Placement {
        &self.topology().shards[0]
    }
}

fn invite(node: NodeId) -> C {
    C::Invite { node, address: format!("node-{node}:7400"), zone: "west".into(), token_hash: TOKEN }
}

fn admit(node: NodeId, incarnation: u32, token_hash: Option<[u8; 32]>) -> C {
    C::Admit { node, incarnation, storage_id: STORAGE_ID, token_hash }
}

fn set_target(nodes: &[NodeId], expected_version: u64) -> C {
    C::SetTarget { group: SHARD, target: nodes.to_vec(), expected_version }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn command_encoding_is_stable() {
    let expected = "0281a541646d697494cd012c02c41007070707070707070707070707070707c0";
    assert_eq!(hex(&admit(C3, 2, None).encode()), expected);
    assert_eq!(C::decode(&[]), None);
    assert_eq!(C::decode(&[9, 1, 2]), None);
}

#[test]
fn enabled_features_accumulate_and_are_stored() {
    let mut harness = Harness::with_node_d();
    assert_eq!(harness.apply(C::ActivateFeatures { features: 0b01 }), O::Done);
    assert_eq!(harness.apply(C::ActivateFeatures { features: 0b10 }), O::Done);
    assert_eq!(harness.topology().features, 0b11);
    let version = harness.topology().version;
    assert_eq!(harness.apply(C::ActivateFeatures { features: 0b01 }), O::Done);
    assert_eq!((harness.topology().features, harness.topology().version), (0b11, version));
    assert_eq!(
        MetadataStateMachine::load(&harness.rows).unwrap().topology(),
        Some(harness.topology())
    );
}

#[test]
fn bootstrap_succeeds_only_once() {
    let mut harness =
        Harness { rows: MemoryRows::default(), machine: MetadataStateMachine::default() };
    assert_eq!(harness.apply(admit(A, 0, None)), O::NotFormed);
    let bootstrap = C::Bootstrap(Box::new(topology()));
    assert_eq!(harness.apply(bootstrap.clone()), O::Done);
    assert_eq!(harness.apply(bootstrap), O::AlreadyFormed);
    assert_eq!(harness.topology().version, 7);
    assert_eq!(harness.apply(admit(C3, 2, None)), O::Done);
    assert!(harness.topology().member(C3).unwrap().admitted);
    assert_eq!(harness.topology().version, 8);
}

#[test]
fn invited_node_is_admitted_once_with_its_token() {
    let mut harness = Harness::new();
    assert_eq!(harness.apply(admit(D, 0, TOKEN)), O::UnknownNode(D));
    assert_eq!(harness.apply(invite(D)), O::Done);
    assert_eq!(harness.apply(admit(D, 0, None)), O::TokenMissing);
    assert_eq!(harness.apply(admit(D, 0, Some([1; 32]))), O::TokenMismatch);
    assert_eq!(harness.apply(admit(D, 1, TOKEN)), O::IncarnationMismatch(0));
    assert!(!harness.topology().member(D).unwrap().admitted);
    assert_eq!(harness.apply(admit(D, 0, TOKEN)), O::Done);
    let version = harness.topology().version;
    assert_eq!(harness.apply(admit(D, 0, TOKEN)), O::Done, "a repeated admission must succeed");
    assert_eq!(
        harness.topology().version,
        version,
        "a repeated admission must not change the topology"
    );
    let other = C::Admit { node: D, incarnation: 0, storage_id: Some([8; 16]), token_hash: TOKEN };
    assert_eq!(harness.apply(other), O::StorageIdMismatch);
    let member = harness.topology().member(D).unwrap();
    assert_eq!(
        (member.state, member.token_hash, member.storage_id),
        (MemberState::Active, None, STORAGE_ID)
    );
    assert_eq!(member.zone, "west");
    assert_eq!(harness.topology().metadata.learners, [Replica { node: D, incarnation: 1 }]);
}

#[test]
fn invitation_rejects_conflicts_and_can_be_removed() {
    let mut harness = Harness::new();
    assert_eq!(harness.apply(invite(A)), O::AlreadyMember);
    assert_eq!(harness.apply(invite(D)), O::Done);
    let moved = C::Invite {
        node: D,
        address: "node-1:7400".into(),
        zone: String::new(),
        token_hash: Some([5; 32]),
    };
    assert_eq!(harness.apply(moved), O::AddressTaken(A));
    assert_eq!(harness.apply(C::Remove { node: D }), O::Done);
    assert_eq!(harness.topology().member(D), None);
}

#[test]
fn replicas_move_only_to_admitted_node() {
    let mut harness = Harness::new();
    assert_eq!(harness.apply(set_target(&[A, B, D], 0)), O::UnknownNode(D));
    harness.apply(invite(D));
    assert_eq!(harness.apply(set_target(&[A, B, D], 0)), O::NotPlaceable(D));
    harness.apply(admit(D, 0, TOKEN));
    for bad in [&[][..], &[A, A, B]] {
        assert_eq!(harness.apply(set_target(bad, 0)), O::BadTarget);
    }
    assert_eq!(harness.apply(set_target(&[A, B, D], 0)), O::Done);
    assert_eq!(harness.apply(set_target(&[A, B, C3], 0)), O::VersionConflict(1));
    assert_eq!(harness.shard().replica_of(D), Some(Replica { node: D, incarnation: 1 }));
    assert_eq!(harness.apply(C::Settled { group: SHARD, version: 0 }), O::VersionConflict(1));
    assert_eq!(harness.apply(C::Settled { group: SHARD, version: 1 }), O::Done);
    assert!(harness.shard().is_settled());
    assert_eq!(harness.shard().replica_of(C3), None);
    let unknown = C::SetTarget { group: GroupId(3), target: vec![A], expected_version: 0 };
    assert_eq!(harness.apply(unknown), O::UnknownGroup(GroupId(3)));
}

#[test]
fn corrupt_replica_reseeds_unless_majority_would_be_lost() {
    let mut harness = Harness::new();
    let reseed = |node, incarnation| C::Reseed { node, group: SHARD, incarnation };
    assert_eq!(harness.apply(reseed(D, 0)), O::NotTargeted);
    assert_eq!(harness.apply(reseed(B, 0)), O::Done);
    assert_eq!(harness.shard().replica_of(B), Some(Replica { node: B, incarnation: 1 }));
    let version = harness.topology().version;
    assert_eq!(harness.apply(reseed(B, 0)), O::Done, "a repeated re-seed command must succeed");
    assert_eq!(harness.topology().version, version);
    assert_eq!(harness.apply(reseed(A, 0)), O::WouldLoseMajority(SHARD));
    harness.apply(C::Settled { group: SHARD, version: 1 });
    assert_eq!(harness.apply(reseed(A, 0)), O::Done);
}

#[test]
fn second_replica_of_a_growing_group_can_be_reseeded_but_not_replaced() {
    let mut harness = Harness::new();
    assert_eq!(harness.apply(set_target(&[A], 0)), O::Done);
    assert_eq!(harness.apply(C::Settled { group: SHARD, version: 1 }), O::Done);
    assert_eq!(harness.apply(set_target(&[A, B], 1)), O::Done);
    let replace = C::Replace { node: B, token_hash: TOKEN, down: vec![] };
    assert_eq!(harness.apply(replace), O::WouldLoseMajority(SHARD));
    assert_eq!(harness.apply(C::Reseed { node: B, group: SHARD, incarnation: 2 }), O::Done);
}

#[test]
fn replacing_node_reseeds_all_its_replicas() {
    let mut harness = Harness::with_node_d();
    assert_eq!(harness.apply(C::Replace { node: B, token_hash: TOKEN, down: vec![] }), O::Done);
    let topology = harness.topology();
    let member = topology.member(B).unwrap();
    assert_eq!((member.incarnation, member.admitted, member.token_hash), (1, false, TOKEN));
    assert_eq!(topology.metadata.replica_of(B), Some(Replica { node: B, incarnation: 2 }));
    assert_eq!(topology.shards[1].replica_of(B), Some(Replica { node: B, incarnation: 1 }));
    let version = topology.version;
    let replace_again = C::Replace { node: B, token_hash: Some([5; 32]), down: vec![] };
    assert_eq!(harness.apply(replace_again), O::Done, "replacing again must only change the token");
    assert_eq!(harness.topology().member(B).unwrap().incarnation, 1);
    assert_eq!(harness.topology().version, version + 1);
    assert_eq!(
        harness.apply(C::Replace { node: A, token_hash: TOKEN, down: vec![] }),
        O::WouldLoseMajority(METADATA_GROUP)
    );
    assert!(
        harness.topology().member(A).unwrap().admitted,
        "a rejected command must change nothing"
    );
    assert_eq!(harness.apply(admit(B, 0, TOKEN)), O::IncarnationMismatch(1));
    assert_eq!(harness.apply(admit(B, 1, Some([5; 32]))), O::Done);
}

#[test]
fn node_is_removed_only_when_it_hosts_no_replicas() {
    let mut harness = Harness::with_node_d();
    let leaving = C::SetState { node: C3, state: MemberState::Leaving, down: vec![] };
    assert_eq!(harness.apply(leaving), O::Done);
    let invited = C::SetState { node: C3, state: MemberState::Invited, down: vec![] };
    assert_eq!(harness.apply(invited), O::BadState);
    assert_eq!(harness.topology().preferred_leader(crate::model::ShardId(1)), Some(B));
    assert_eq!(harness.apply(C::Remove { node: C3 }), O::StillHostsReplica(METADATA_GROUP));
    for (group, nodes) in [(METADATA_GROUP, [A, B, D]), (SHARD, [A, B, D]), (GroupId(2), [B, D, A])]
    {
        let placement = harness.topology().placement_of(group).unwrap();
        let expected_version = placement.version;
        let moved = C::SetTarget { group, target: nodes.to_vec(), expected_version };
        assert_eq!(harness.apply(moved), O::Done);
        assert_eq!(harness.apply(C::Remove { node: C3 }), O::StillHostsReplica(METADATA_GROUP));
    }
    for group in [METADATA_GROUP, SHARD, GroupId(2)] {
        assert!(matches!(harness.apply(C::Remove { node: C3 }), O::StillHostsReplica(_)));
        let placement_version = harness.topology().placement_of(group).unwrap().version;
        assert_eq!(harness.apply(C::Settled { group, version: placement_version }), O::Done);
    }
    assert_eq!(harness.apply(C::Remove { node: C3 }), O::Done);
    assert_eq!(harness.topology().metadata.learners, []);
    assert_eq!(harness.apply(C::Remove { node: C3 }), O::UnknownNode(C3));
}

#[test]
fn restart_drain_ends_only_with_matching_boot_id() {
    let mut harness = Harness::new();
    let drain = |state| C::SetState { node: A, state, down: vec![] };
    let restarted = |boot_id| C::Restarted { node: A, boot_id };
    assert_eq!(harness.apply(drain(MemberState::Restarting { boot_id: 2 })), O::Done);
    assert_eq!(
        harness.apply(restarted(1)),
        O::Done,
        "a late report of an earlier restart must succeed"
    );
    assert!(!harness.topology().member(A).unwrap().can_lead());
    assert_eq!(harness.apply(restarted(2)), O::Done);
    assert!(harness.topology().member(A).unwrap().can_lead());
    assert_eq!(harness.apply(drain(MemberState::Draining)), O::Done);
    assert_eq!(harness.apply(restarted(2)), O::Done);
    assert_eq!(harness.topology().member(A).unwrap().state, MemberState::Draining);
}

#[test]
fn last_active_node_stays_in_service() {
    let mut harness = Harness::new();
    let set = |node, state| C::SetState { node, state, down: vec![] };
    assert_eq!(harness.apply(set(A, MemberState::Draining)), O::Done);
    assert_eq!(harness.apply(set(B, MemberState::Leaving)), O::Done);
    let restarting = MemberState::Restarting { boot_id: 1 };
    for state in [MemberState::Draining, restarting, MemberState::Leaving] {
        assert_ne!(harness.apply(set(C3, state)), O::Done, "{state:?}");
    }
    assert_eq!(harness.apply(set(A, restarting)), O::Done, "a drained node may be drained again");
    assert_eq!(harness.apply(set(A, MemberState::Active)), O::Done);
    assert_eq!(harness.apply(set(C3, MemberState::Draining)), O::Done);
}

#[test]
fn replacement_needs_a_majority_of_running_voters() {
    let mut harness = Harness::new();
    let replace = |node| C::Replace { node, token_hash: TOKEN, down: vec![B] };
    assert_eq!(harness.apply(replace(A)), O::WouldLoseMajority(METADATA_GROUP));
    assert_eq!(harness.apply(replace(B)), O::Done);
}

#[test]
fn drain_does_not_cancel_a_removal() {
    let mut harness = Harness::new();
    for state in [MemberState::Leaving, MemberState::Draining] {
        assert_eq!(harness.apply(C::SetState { node: A, state, down: vec![] }), O::Done);
        assert_eq!(harness.topology().member(A).unwrap().state, MemberState::Leaving);
    }
}

#[test]
fn setting_changes_only_if_it_fits_the_other_settings() {
    let mut harness = Harness::new();
    let set = |name, text| C::Set { settings: SettingValues::parse(&[(name, text)]).unwrap() };
    assert_eq!(harness.apply(set("default-ttl", "50days")), O::Done);
    assert_eq!(harness.apply(set("max-ttl", "40days")), O::BadSetting);
    let settings = harness.topology().settings.current();
    let days = [settings.default_ttl, settings.max_ttl].map(|ttl| ttl.as_secs() / 86_400);
    assert_eq!(days, [50, 90]);
}

#[test]
fn node_address_can_change() {
    let mut harness = Harness::new();
    let moved = |node, address: &str| C::SetAddress { node, address: address.into() };
    assert_eq!(harness.apply(moved(A, "node-2:7400")), O::Done);
    assert_eq!(harness.apply(moved(D, "x:1")), O::UnknownNode(D));
    assert_eq!(harness.apply(moved(A, "x:1")), O::Done);
    assert_eq!(harness.topology().member(A).unwrap().address, "x:1");
}

#[test]
fn undecodable_topology_is_corruption() {
    use heliograph_storage::{Error, RowsWrite as _};

    let mut rows = MemoryRows::default();
    assert!(MetadataStateMachine::load(&rows).unwrap().topology().is_none());
    rows.put(super::state_machine::TOPOLOGY_KEY, vec![2, 0xc1].into());
    assert!(matches!(MetadataStateMachine::load(&rows), Err(Error::Corruption { .. })));
}

#[test]
fn topology_matches_fixtures() {
    use super::{
        command::{decode_versioned, encode_versioned},
        state_machine::TOPOLOGY_VERSION,
    };

    heliograph_testkit::check_value_samples(
        "metadata.topology",
        |bytes| decode_versioned::<Topology>(TOPOLOGY_VERSION, bytes).ok_or("malformed"),
        |topology| encode_versioned(TOPOLOGY_VERSION, topology),
    );
}
