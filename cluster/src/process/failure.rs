//! Errors that stop a node.

use std::sync::Arc;

/// The reason why the cluster rejected a join request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JoinRejection {
    /// The node has not been invited to the cluster.
    #[error(
        "the node was not invited to the cluster; invite the node, and then give it the join \
         token from the invitation"
    )]
    NotInvited,
    /// The node did not present a join token.
    #[error("the node needs the single-use token from its invitation (`node.join-token-file`)")]
    TokenMissing,
    /// The join token does not match the latest invitation.
    #[error("the join token does not match the node's latest invitation")]
    TokenMismatch,
    /// The join token was already used with another data directory.
    #[error(
        "the join token was already used with another data directory; restore that directory, \
         or get a new token with `heliograph cluster replace` and this node's id"
    )]
    TokenUsed,
    /// The cluster expects a new disk, but the node still has its replicas.
    #[error(
        "the cluster has replaced the node's data directory; if every group has a leader, move \
         the directory aside and start the node with its join token; otherwise keep it, and \
         start the other nodes or run `heliograph cluster recover`"
    )]
    DiskReplaced,
}

/// A fatal error that stops a node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NodeFailure {
    /// A task or actor that the node needs panicked or ended unexpectedly.
    #[error("task {0} failed")]
    TaskFailed(&'static str),
    /// A Raft group stopped unexpectedly.
    #[error("raft group {0} stopped")]
    RaftStopped(u32),
    /// This node's replica of a Raft group could not be started.
    #[error("Raft group {group} could not be opened: {reason}")]
    GroupUnusable {
        /// The Raft group's id.
        group: u32,
        /// The message of the error that occurred when the replica was opened.
        reason: Arc<str>,
    },
    /// The node is a member of the cluster, but its data directory is empty.
    #[error(
        "this node's disk is empty, but it is already a cluster member: restore its data \
         directory, or get a join token with `heliograph cluster replace`"
    )]
    DiskLost,
    /// The node was removed from the cluster and is wanted again, or it holds an unused copy of the
    /// backup from which the cluster was restored. The caller must erase the node's data, and then
    /// start the node again.
    #[error("the cluster does not need this node's data, which must be erased before it joins")]
    DataObsolete,
    /// The cluster has enabled features that this older release does not support.
    #[error(
        "the cluster has enabled features {missing:#x}, which this release does not support: \
         run the same release as the other nodes, or a newer one"
    )]
    FeaturesMissing {
        /// Bit set of the unsupported features.
        missing: u64,
    },
    /// A store failed while the node was starting or opening a replica. The caller should restart
    /// the node when the disk works, because opening the stores repairs them.
    #[error("the node's storage failed: {reason}")]
    DiskUnusable {
        /// The underlying error message.
        reason: Arc<str>,
    },
    /// The cluster rejected this node's join request.
    #[error("cannot join the cluster: {0}")]
    JoinRejected(JoinRejection),
}
