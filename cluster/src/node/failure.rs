//! Why a node, or one of its groups, does not go on.

use std::sync::Arc;

/// Why a node may not join.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JoinRejection {
    /// The registry does not name it.
    #[error("it was not invited; invite it and give it the token")]
    NotInvited,
    /// It brought no token.
    #[error("it needs the one-use token of its invitation (`node.join-token-file`)")]
    TokenMissing,
    /// It brought another token.
    #[error("its token is not that of its last invitation")]
    TokenMismatch,
    /// The token was used with another disk.
    #[error(
        "its token is used: the cluster knows the node with another data directory; bring that back, or tell the cluster to replace the node"
    )]
    TokenUsed,
}

/// Why a node cannot go on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NodeFailure {
    /// An actor died on a broken invariant.
    #[error("the {0} actor died")]
    ActorDied(&'static str),
    /// A Raft group stopped.
    #[error("raft group {0} stopped")]
    RaftStopped(u32),
    /// A shard could not be opened.
    #[error("group {group} could not be opened: {reason}")]
    GroupUnusable {
        /// The group.
        group: u32,
        /// Why.
        reason: Arc<str>,
    },
    /// The disk is empty, but the registry has this node: it lost its disk.
    #[error(
        "this node's disk is empty, but the cluster knows the node: bring its data directory back, or tell the cluster to replace it"
    )]
    DiskLost,
    /// The cluster does things that this process does not know: it is of an older release.
    #[error(
        "the cluster has switched on features {missing:#x}, which this release does not know: start the release that the other nodes run, or a newer one"
    )]
    FeaturesMissing {
        /// The features' bits.
        missing: u64,
    },
    /// The log takes no writes.
    #[error("the log takes no writes: {reason}")]
    DiskUnusable {
        /// Why.
        reason: Arc<str>,
    },
    /// The cluster does not let this node join.
    #[error("the cluster refuses this node: {0}")]
    JoinRejected(JoinRejection),
}

/// Why a group did not start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OpenError {
    /// What the disk holds of it is damaged.
    #[error("the replica is damaged: {0}")]
    Corrupt(Arc<str>),
    /// The node cannot go on.
    #[error(transparent)]
    Fatal(#[from] NodeFailure),
}
