//! Why the cluster did not do what its operator asked.

use super::{DeadLetterId, NodeNumber};
use crate::SettingError;

/// Why the cluster did not do what its operator asked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// There is no cluster yet: its first members have not found together.
    #[error(
        "this node knows no formed cluster yet: start all of its first members, or wait until it has joined"
    )]
    NotBootstrapped,
    /// Nobody leads the registry: nothing was done.
    #[error(
        "the registry has no leader, nothing was done: bring a majority of its nodes back, then repeat"
    )]
    NoLeader,
    /// The leader was lost on the way.
    #[error("it is unknown whether it was done: look at the status, then repeat")]
    OutcomeUnknown,
    /// The registry has no such node.
    #[error("the cluster has no node {0}: see the status for those it has")]
    UnknownNode(NodeNumber),
    /// The node has joined before.
    #[error(
        "this node has joined already: `replace` lets it come with an empty disk, `remove` takes it out"
    )]
    AlreadyMember,
    /// Another node has the address.
    #[error("node {0} has this address: each node needs its own")]
    AddressTaken(NodeNumber),
    /// Too few replicas would know what was accepted.
    #[error(
        "group {0} would be left without a majority that knows what was accepted: bring its other nodes back first"
    )]
    WouldLoseQuorum(u32),
    /// The node holds something still.
    #[error("the node still holds a replica of group {0}: wait until it has moved away")]
    StillHasReplica(u32),
    /// The node is invited and has not come.
    #[error("the node has not joined yet: start it with its token, or `remove` it")]
    NotJoined,
    /// Which of its processes is to be restarted is not known.
    #[error(
        "node {0} does not answer: it leads nothing now, and takes its part once it is back; to keep it from that, drain it until `undrain`"
    )]
    NodeUnreachable(NodeNumber),
    /// Nobody led the group in time.
    #[error("group {0} has no leader: bring a majority of its nodes back, then repeat")]
    GroupWithoutLeader(u32),
    /// The leader's disk did not take the copy.
    #[error("node {node} cannot write a copy: {reason}")]
    SnapshotFailed {
        /// Which.
        node: NodeNumber,
        /// Why.
        reason: std::sync::Arc<str>,
    },
    /// The node could not replay or discard its quarantined copies.
    #[error("salvage failed on node {node}: {reason}")]
    SalvageFailed {
        /// The node that holds the copies.
        node: NodeNumber,
        /// The cause, and what the operator should do.
        reason: std::sync::Arc<str>,
    },
    /// Leaders came and went, or were busy writing.
    #[error("no moment was found at which all groups could be copied: try again")]
    NoConsistentCut,
    /// Newer ones took its place, or the node is gone.
    #[error("node {node} does not keep that copy of group {group} any more: begin new ones")]
    SnapshotGone {
        /// Of which group.
        group: u32,
        /// Who kept it.
        node: NodeNumber,
    },
    /// It was repeated or dropped before, or never set aside.
    #[error("no message {0} is set aside: `heliograph cluster stuck` lists those that are")]
    UnknownDeadLetter(DeadLetterId),
    /// Nobody who has a blob of the group answers.
    #[error("nobody answers who has a blob of group {0}: bring its other nodes back, then repeat")]
    BlobUnavailable(u32),
    /// A backup needs a blob of which every copy is lost.
    #[error(
        "every copy of a blob of group {0} is lost. Restore its files, or run \
         `heliograph cluster accept-blob-loss --yes-lose-data`, then retry."
    )]
    BlobLost(u32),
    /// The operation needs a feature that is not enabled yet.
    #[error("the upgrade is not finished. Run `heliograph cluster finish-upgrade`, then retry.")]
    UpgradeUnfinished,
    /// Something else changed at the same time, or does not fit.
    #[error("the registry has changed meanwhile: look at the status, then repeat")]
    Conflict,
    /// No majority of the nodes has the same wall clock time.
    #[error(
        "no majority of the nodes agrees on the time to within 1 minute. Synchronize their clocks, start any stopped nodes, and retry."
    )]
    ClocksDisagree,
    /// Nodes of the release before do not know the setting.
    #[error(
        "nodes of an older release do not know this setting: upgrade all, run `heliograph cluster finish-upgrade`, then repeat"
    )]
    SettingUnsupported,
    /// Finishing the upgrade would shut a member out.
    #[error("node {0} runs an older release than others: upgrade it, then repeat")]
    OlderRelease(NodeNumber),
    /// Finishing the upgrade might shut a member out.
    #[error(
        "node {0} does not answer, and may run an older release: bring it back or `remove` it, then repeat"
    )]
    UnknownRelease(NodeNumber),
    /// As many devices have a quota of their own as may.
    #[error("1000 devices have a quota of their own already: give one back with --default")]
    TooManyQuotas,
    /// A setting out of its bounds.
    #[error(transparent)]
    Setting(SettingError),
    /// Node ids begin with 1.
    #[error("a node id is a number from 1 to 65535")]
    NodeIdZero,
    /// Not host:port.
    #[error("the address must be host:port, for example relay-4.example.org:7400")]
    InvalidAddress,
    /// Too long, or with control characters.
    #[error("a zone is a word of at most 64 bytes")]
    InvalidZone,
}

impl AdminError {
    /// Whether the same request may succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Self::NotBootstrapped
                | Self::NoLeader
                | Self::OutcomeUnknown
                | Self::NodeUnreachable(_)
                | Self::StillHasReplica(_)
                | Self::GroupWithoutLeader(_)
                | Self::SnapshotGone { .. }
                | Self::NoConsistentCut
                | Self::SettingUnsupported
                | Self::UpgradeUnfinished
                | Self::OlderRelease(_)
                | Self::UnknownRelease(_)
                | Self::BlobUnavailable(_)
        )
    }
}
