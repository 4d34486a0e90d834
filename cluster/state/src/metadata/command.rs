//! Commands in the metadata group's log, and their outcomes.

use bytes::Bytes;
use heliograph_cluster_api::{Quota, SecretReplacement, SettingValues, admin::DesiredState};
use heliograph_storage::GroupId;
use heliograph_transport::NodeId;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    metadata::{
        group_placement::Replica,
        member::MemberState,
        shard_map::{SplitRejection, SplitStep},
        topology::Topology,
    },
    model::{MailboxKey, ShardId},
};

/// Format version in the first byte of an encoded command. It must stay below 0x80, which marks
/// membership entries.
const VERSION: u8 = 2;

/// A change to the cluster metadata. Append new variants at the end.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum MetadataCommand {
    /// Creates the initial topology. Has no effect if the cluster is already bootstrapped.
    Bootstrap(Box<Topology>),
    /// Allows a node to join. Inviting it again before it has joined replaces its token.
    Invite {
        /// The node's id.
        node: NodeId,
        /// The address at which peers will reach the node.
        address: String,
        /// The node's availability zone.
        zone: String,
        /// BLAKE3 hash of the required join token, or `None` if a certificate from the cluster's CA
        /// is sufficient.
        #[serde(with = "serde_bytes")]
        token_hash: Option<[u8; 32]>,
    },
    /// Admits a node as a member. From then on, the node must present the same storage id. The
    /// command is idempotent.
    Admit {
        /// The node's id.
        node: NodeId,
        /// How many times the node believes that its disk has been replaced. It must match the
        /// count in the cluster metadata.
        incarnation: u32,
        /// The random id of the node's data directory.
        #[serde(with = "serde_bytes")]
        storage_id: Option<[u8; 16]>,
        /// BLAKE3 hash of the join token that the node presented.
        #[serde(with = "serde_bytes")]
        token_hash: Option<[u8; 32]>,
    },
    /// Sets the nodes that should host a Raft group. The state machine gives each new replica an
    /// incarnation, a number that makes its Raft id unique.
    SetTarget {
        /// The Raft group's id.
        group: GroupId,
        /// The nodes that should host the Raft group, with the preferred leader first.
        target: Vec<NodeId>,
        /// The version of the group's placement on which this change is based. The command is
        /// rejected if the placement has changed since then.
        expected_version: u64,
    },
    /// Reports that a Raft group's voters now match the replicas that were assigned to the group.
    Settled {
        /// The Raft group's id.
        group: GroupId,
        /// The placement version whose target was reached.
        version: u64,
    },
    /// Discards a corrupt replica and creates a new one on the same node, which copies its data
    /// from the leader. The new replica votes once it has caught up.
    Reseed {
        /// The node that hosts the corrupt replica.
        node: NodeId,
        /// The Raft group's id.
        group: GroupId,
        /// The number that distinguishes the corrupt replica from earlier and later replicas of the
        /// group on the same node.
        incarnation: u32,
    },
    /// Records that a node lost its disk. When the node rejoins with an empty disk, all its
    /// replicas are copied again from their leaders.
    Replace {
        /// The node's id.
        node: NodeId,
        /// BLAKE3 hash of the join token that the node must present.
        #[serde(with = "serde_bytes")]
        token_hash: Option<[u8; 32]>,
        /// The nodes that did not respond, or have a failed disk or a corrupt replica.
        down: Vec<NodeId>,
    },
    /// Changes the lifecycle state of an admitted node.
    SetState {
        /// The node's id.
        node: NodeId,
        /// The new state, which must not be `Invited`.
        state: MemberState,
        /// The nodes that the proposing node considers down, and that therefore serve no clients.
        down: Vec<NodeId>,
    },
    /// Removes a node that no longer hosts any replicas.
    Remove {
        /// The node's id.
        node: NodeId,
    },
    /// Changes a node's peer address.
    SetAddress {
        /// The node's id.
        node: NodeId,
        /// The new address at which peers reach the node.
        address: String,
    },
    /// Forces new voter sets after a loss of quorum. Only the offline quorum recovery
    /// writes this command.
    Recover {
        /// The nodes that are permanently lost.
        removed: Vec<NodeId>,
        /// The groups that lost their quorum, each with its new voters.
        groups: Vec<(GroupId, Vec<Replica>)>,
    },
    /// Permanently enables features that all members support.
    ActivateFeatures {
        /// Bit set of the features to enable.
        features: u64,
    },
    /// Reports that a node has restarted after it was drained for that restart, and makes the node
    /// active again. Has no effect if the node's current drain is for a different restart or for
    /// another reason.
    Restarted {
        /// The node's id.
        node: NodeId,
        /// The random id of the process that the node was running when it was drained, before the
        /// restart.
        boot_id: u64,
    },
    /// Changes cluster settings.
    Set {
        /// The new values, which the proposing node has validated.
        settings: SettingValues,
    },
    /// Replaces cluster secrets. The command is idempotent.
    ReplaceSecrets(SecretReplacement),
    /// Overrides the default quotas for one device.
    SetQuota {
        /// The device's mailbox.
        mailbox: MailboxKey,
        /// The device's new quota.
        quota: Quota,
    },
    /// Performs one step of a shard split.
    Split {
        /// The shard that is split.
        parent: ShardId,
        /// The new shard, which must have the next free id.
        child: ShardId,
        /// The step to perform.
        step: SplitStep,
    },
    /// Stores a desired state. Requires the feature `DesiredState`, as do the next two commands.
    Apply(Box<DesiredState>),
    /// Starts to move all replicas away from members that the desired state does not list. Has no
    /// effect on a node that is wanted again.
    StartLeaving {
        /// The ids of the nodes.
        nodes: Vec<NodeId>,
    },
    /// Removes a member if it is still leaving and has no replicas left.
    FinishLeaving {
        /// The node's id.
        node: NodeId,
    },
    /// Admits a node with an empty disk without a join token. The command is idempotent.
    Enroll(Enrollment),
}

/// A node with an empty disk that [`MetadataCommand::Enroll`] admits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrollment {
    /// The node's id.
    pub node: NodeId,
    /// The address at which peers reach the node.
    pub address: String,
    /// The node's availability zone. If it is empty, a member keeps its zone.
    pub zone: String,
    /// The id of the node's empty data directory.
    #[serde(with = "serde_bytes")]
    pub storage_id: [u8; 16],
    /// The id of the data directory that the node has lost, or `None` if it had none. The command
    /// is rejected if the node has been admitted with another directory in the meantime.
    #[serde(with = "serde_bytes")]
    pub replaces: Option<[u8; 16]>,
}

/// The result of applying a [`MetadataCommand`]. Append new variants at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetadataOutcome {
    /// The command succeeded or had already taken effect.
    Done,
    /// The cluster is already bootstrapped.
    AlreadyFormed,
    /// The cluster is not bootstrapped yet.
    NotFormed,
    /// The node is neither a member nor invited.
    UnknownNode(NodeId),
    /// The Raft group does not exist.
    UnknownGroup(GroupId),
    /// The node is already a member.
    AlreadyMember,
    /// The node has not been admitted to the cluster.
    NotAdmitted(NodeId),
    /// The given node already uses the requested address.
    AddressTaken(NodeId),
    /// The node did not present the required join token.
    TokenMissing,
    /// The join token does not match the invitation.
    TokenMismatch,
    /// The node's data directory is not the one with which the node first joined. Either another
    /// process has already used the join token, or the node has lost its disk.
    StorageIdMismatch,
    /// The node reported a wrong incarnation (the number of times that its disk has been replaced).
    /// Contains the expected number.
    IncarnationMismatch(u32),
    /// The assignment of the group's replicas to nodes changed after the command was planned.
    /// Contains the current version of that assignment.
    VersionConflict(u64),
    /// The placement target does not consist of 1 to 7 distinct nodes.
    BadTarget,
    /// The command would put a new replica on this node, but the node does not currently accept new
    /// replicas.
    NotPlaceable(NodeId),
    /// The replica cannot be discarded and copied again, because the group's desired replicas do
    /// not include it.
    NotTargeted,
    /// The change would leave this group without a majority of healthy replicas.
    WouldLoseMajority(GroupId),
    /// The node still hosts, or is assigned, a replica of this group.
    StillHostsReplica(GroupId),
    /// The node cannot change from its current lifecycle state to the requested one.
    BadState,
    /// The value conflicts with another setting.
    BadSetting,
    /// Too many devices have a quota override.
    TooManyQuotas,
    /// A replacement of secrets does not have the next version, which is given.
    WrongSecretVersion(u32),
    /// The step of a shard split was rejected.
    SplitRejected(SplitRejection),
    /// The desired state is invalid or unsafe.
    BadDesiredState,
    /// The desired state does not include the node.
    NotWanted,
    /// Quorum recovery has declared this node lost, so it cannot get a join token.
    RemovedByRecovery(NodeId),
    /// The node's id is in this range, which the owner of the desired state has removed.
    RangeRemoved(heliograph_cluster_api::admin::NodeRange),
    /// The node cannot be drained or removed, because no other node is in service.
    LastActiveNode(NodeId),
}

impl MetadataCommand {
    /// Encodes the command as the payload of a log entry.
    pub fn encode(&self) -> Bytes {
        encode_versioned(VERSION, self)
    }

    /// Decodes the payload of a log entry. Returns `None` if this build does not recognize it.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        decode_versioned(VERSION, bytes)
    }
}

/// Encodes `value` as a version byte followed by MessagePack.
pub(super) fn encode_versioned(version: u8, value: &impl Serialize) -> Bytes {
    let mut bytes = vec![version];
    rmp_serde::encode::write(&mut bytes, value)
        .expect("encoding plain data into memory cannot fail");
    bytes.into()
}

/// Reverses [`encode_versioned`]. Returns `None` if `bytes` is malformed or has another version.
pub(super) fn decode_versioned<T: DeserializeOwned>(version: u8, bytes: &[u8]) -> Option<T> {
    rmp_serde::from_slice(bytes.strip_prefix(&[version])?).ok()
}
