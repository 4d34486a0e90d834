//! The type configuration for openraft, and helpers for Raft ids.

use std::collections::BTreeSet;

use bytes::Bytes;
use heliograph_transport::NodeId;
use serde::{Deserialize, Serialize};

use crate::{machine::CommandOutcome, metadata::MetadataOutcome};

/// The payload of one Raft log entry: an encoded batch of commands that Raft does not interpret.
/// Clones share the same bytes.
#[derive(
    Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug, derive_more::Display,
)]
#[serde(transparent)]
#[debug("EntryData({} bytes)", self.0.len())]
#[display("EntryData({} bytes)", self.0.len())]
pub(crate) struct EntryData(pub(crate) Bytes);

/// The result of applying a log entry, returned on the node that proposed it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) enum EntryResponse {
    /// The log entry had no commands, because it was a blank entry or a membership change.
    #[default]
    None,
    /// One outcome for each command of a shard's batch.
    Shard(Vec<CommandOutcome>),
    /// The outcome of a metadata command.
    Meta(MetadataOutcome),
}

openraft::declare_raft_types!(
    /// The type configuration for openraft. Each term has at most one leader, and log entries are
    /// plain bytes. Raft stores no data about nodes, because their addresses are stored in the
    /// metadata group.
    pub(crate) TypeConfig:
        D = EntryData,
        R = EntryResponse,
        NodeId = u64,
        Node = openraft::EmptyNode,
        Term = u64,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        Vote = openraft::impls::Vote<Self::LeaderId>,
        AsyncRuntime = super::runtime::RaftRuntime,
);

pub(crate) type CommittedLeaderId =
    <<TypeConfig as openraft::RaftTypeConfig>::LeaderId as openraft::vote::RaftLeaderId>::Committed;
pub(crate) type LogId = openraft::LogId<CommittedLeaderId>;
pub(crate) type Vote = openraft::impls::Vote<openraft::impls::leader_id_std::LeaderId<u64, u64>>;
pub(crate) type Entry = <TypeConfig as openraft::RaftTypeConfig>::Entry;
pub(crate) type Payload = <TypeConfig as openraft::RaftTypeConfig>::Payload;
pub(crate) type Membership = openraft::Membership<u64, openraft::EmptyNode>;
pub(crate) type StoredMembership = openraft::StoredMembership<CommittedLeaderId, Membership>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<CommittedLeaderId, Membership>;

/// Returns a replica's Raft id, which combines its node id and its incarnation.
///
/// The incarnation is a number that increases each time the replica is re-seeded. A replica that
/// lost its data therefore never reuses a Raft id that has already voted.
pub(crate) fn raft_id(node: NodeId, incarnation: u32) -> u64 {
    u64::from(node.0) << 32 | u64::from(incarnation)
}

/// Builds a membership that is imposed without consensus, for [`crate::recovery::quorum_recovery`]
/// and restores.
pub(crate) fn forced_membership(voters: &BTreeSet<u64>, learners: &BTreeSet<u64>) -> Membership {
    Membership::new_with_defaults(vec![voters.clone()], learners.clone())
}

/// Returns the lower 32 bits of a Raft id: the incarnation, which increases each time the replica
/// is re-seeded.
pub(crate) fn incarnation_of(raft_id: u64) -> u32 {
    u32::try_from(raft_id & 0xFFFF_FFFF).expect("masked to 32 bits")
}

/// Returns the node id part of a Raft id.
pub(crate) fn node_of(raft_id: u64) -> NodeId {
    NodeId(u16::try_from(raft_id >> 32 & 0xFFFF).expect("masked to 16 bits"))
}
