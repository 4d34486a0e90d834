//! The guest calls with which nodes create or join a cluster.
//!
//! The requests are [`GetPresence`], [`InitialCluster`], [`Applicant`] and [`Announcement`]. Lower
//! layers send and store them, so they are defined here. `admin::admission` handles them.

use heliograph_cluster_api::SettingValues;
use heliograph_transport::NodeId;
use serde::{Deserialize, Serialize};

/// Asks whether the receiver is part of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GetPresence;

/// Whether a node is part of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Presence {
    /// The node knows no cluster. Lists the node, and the nodes that have contacted it.
    NoCluster(Vec<Candidate>),
    /// The node is or was part of a cluster.
    InCluster,
    /// The node holds an unused copy of the backup with this hash.
    Restored(u64),
}

/// The response to an [`Applicant`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum JoinResponse {
    /// The receiver knows no cluster. Lists the receiver, and the nodes that have contacted it.
    NoCluster(Vec<Candidate>),
    /// The metadata leader, which listens at this address, must decide.
    Redirect(String),
    /// The applicant is a member or has a join token, and may connect to these peers. An empty
    /// applicant first adopts their recovery generation.
    Peers { peers: Vec<(NodeId, String)>, generation: u32 },
    /// The applicant is wanted, but must first erase data that the cluster does not need.
    Erase,
    /// The applicant cannot join at the moment.
    Wait(WaitReason),
}

/// Informs a silent member that its cluster exists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Announcement {
    /// The sender's address.
    pub(crate) address: String,
    /// The id of the first data directory that the cluster admitted.
    #[serde(with = "serde_bytes")]
    pub(crate) first_storage_id: [u8; 16],
}

/// A node that waits for a cluster to be created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Candidate {
    pub(crate) id: NodeId,
    pub(crate) address: String,
    pub(crate) zone: String,
    /// Whether the node's disk holds Raft data, although the node knows no topology.
    pub(crate) has_data: bool,
}

/// The cluster that `heliograph cluster init` asks its initial nodes to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InitialCluster {
    pub(crate) members: Vec<Candidate>,
    pub(crate) replicas: u8,
    /// Settings that take precedence over those in the nodes' configuration.
    pub(crate) settings: SettingValues,
    pub(crate) leader_zones: Vec<String>,
}

/// A process that asks for admission. Its certificate provides the node id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Applicant {
    /// The address at which peers reach the node, if its configuration has one.
    pub(crate) address: Option<String>,
    pub(crate) zone: String,
    #[serde(with = "serde_bytes")]
    pub(crate) storage_id: [u8; 16],
    /// The recovery generation of the applicant's disk.
    pub(crate) generation: u32,
    pub(crate) disk: DiskContent,
    pub(crate) boot_id: u64,
    /// The features that the process supports.
    pub(crate) features: u64,
    pub(crate) has_token: bool,
    /// Whether the node's configuration allows the automatic replacement of a lost disk.
    pub(crate) allows_replacement: bool,
    /// Whether the process has run long enough for the cluster to elect leaders without it.
    pub(crate) has_waited: bool,
    /// The reason why the process is not a working member, as it reports to its operator.
    pub(crate) wait_reason: Option<WaitReason>,
}

/// The data on an applicant's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DiskContent {
    /// The disk has no replica.
    Empty,
    /// The disk has only a metadata replica, according to which the node was being removed.
    Decommissioned,
    /// The disk has other replicas.
    Replicas,
    /// The disk has a saved copy of a diverged replica, whose messages may exist nowhere else.
    Quarantined,
    /// The disk has only an unused copy of the backup with this hash.
    Restored(u64),
}

/// The reason why a node is not a working member of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WaitReason {
    NoSeed,
    CertificateRejected,
    NoCluster,
    NoLeader,
    NotWanted,
    TokenRequired,
    OlderRelease,
    BadAddress,
    DiskLost,
    DiskLostWithoutMajority,
    ReplacementDisabled,
    DuplicateId,
    Removed,
    Superseded,
    UnknownData,
    QuarantinedData,
    UnknownMembers,
    OtherBackup,
    OtherCluster,
    SecondCluster,
    Unrecovered,
    Outdated,
}

impl WaitReason {
    /// Returns the reason and the remedy, for the node's readiness check and log.
    #[expect(clippy::too_many_lines, reason = "one match arm for each reason")]
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Self::NoSeed => {
                "no node in `cluster.seeds` responds: check the addresses, DNS and the UDP port"
            }
            Self::CertificateRejected => {
                "the TLS handshake with the seeds fails: check that all nodes have the same CA and \
                 `cluster.id`, and run this release"
            }
            Self::NoCluster => {
                "no reachable node is part of a cluster: check `node.data-dir` and its volume, and \
                 start the existing members. Only for a new cluster, run `heliograph cluster init`"
            }
            Self::NoLeader => {
                "the cluster cannot admit the node without a metadata leader: start the missing \
                 members"
            }
            Self::NotWanted => {
                "the cluster does not want the node yet: add its id to `nodes` with `heliograph \
                 cluster apply`"
            }
            Self::TokenRequired => {
                "the node needs the join token that an operator created for it: set \
                 `node.join-token-file` and restart the node"
            }
            Self::OlderRelease => {
                "the cluster uses features that the node's release lacks: upgrade the node"
            }
            Self::BadAddress => {
                "the node's address or zone is missing, invalid or used by another member: check \
                 `node.address` and `node.zone`"
            }
            Self::DiskLost => {
                "the node's disk is empty, but it is already a cluster member: wait until the old \
                 process has been gone for `cluster.replace-after` and the other replicas are \
                 healthy, or run `heliograph cluster replace`"
            }
            Self::DiskLostWithoutMajority => {
                "the node's disk is empty, and a Raft group has no healthy majority without it: \
                 bring back the other nodes or the old disk, or else see docs/guides/lost-quorum.md"
            }
            Self::ReplacementDisabled => {
                "the node's disk is empty, and `cluster.replace-lost-disks` is false: restore the \
                 data directory, or run `heliograph cluster replace`"
            }
            Self::DuplicateId => {
                "another process is running as a member with the same node id: stop the new \
                 process, or correct its `node.id`"
            }
            Self::Removed => {
                "the node was removed from the cluster: stop it, or add its id to `nodes` with \
                 `heliograph cluster apply`"
            }
            Self::Superseded => {
                "the cluster has replaced the node's data directory, but this one may contain \
                 the only copy of messages: if nodes started without their volumes, stop all nodes \
                 and mount the volumes; if the newer disk is gone, move this directory aside"
            }
            Self::UnknownData => {
                "the node has old data that may contain the only copy of messages: move the data \
                 directory aside, keep it, and restart the node"
            }
            Self::QuarantinedData => {
                "the node has a saved copy of a diverged replica, which may contain the only copy \
                 of messages: move the data directory aside, keep it, and restart the node"
            }
            Self::UnknownMembers => {
                "no member that the node knows responds, and it takes no orders from other nodes: \
                 start those members, or move the data directory aside if the cluster is healthy \
                 without it"
            }
            Self::OtherBackup => {
                "the node was restored from a backup, but a cluster with other data is running: to \
                 use the backup, stop the other nodes and move their data directories aside, or \
                 else move this node's data directory aside"
            }
            Self::OtherCluster => {
                "it belongs to another cluster with the same `cluster.id`, which may have the only \
                 copy of messages: stop the nodes of one cluster, see docs/guides/lost-quorum.md"
            }
            Self::SecondCluster => {
                "the node created a second cluster after losing its disk, but its first cluster \
                 still exists: take a backup if clients have used the node since then, move its \
                 data directory aside, and replace `cluster.members` with `cluster.seeds`"
            }
            Self::Unrecovered => {
                "the node's data directory missed a quorum recovery: repeat the recovery with the \
                 directories of all current members, see docs/guides/lost-quorum.md"
            }
            Self::Outdated => {
                "the node's data directory is outdated: move it aside and replace the node"
            }
        }
    }

    /// Returns `true` if the cluster has refused the node. Otherwise the node has only failed to get
    /// a decision. Another recovery generation never refuses a node, as it may be a second cluster.
    pub(crate) fn is_refusal(self) -> bool {
        !matches!(
            self,
            Self::NoSeed
                | Self::CertificateRejected
                | Self::NoCluster
                | Self::NoLeader
                | Self::UnknownMembers
                | Self::Unrecovered
                | Self::Outdated
        )
    }

    /// Returns `true` if the reason is not a normal step of scaling or of replacing a disk.
    pub(crate) fn needs_operator(self) -> bool {
        let is_normal = matches!(self, Self::NotWanted | Self::DiskLost | Self::Removed);
        (self.is_refusal() && !is_normal) || matches!(self, Self::Unrecovered | Self::Outdated)
    }
}
