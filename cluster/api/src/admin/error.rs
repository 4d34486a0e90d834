//! Errors of the admin interface.

use super::{DeadLetterId, DesiredStateError, NodeNumber};
use crate::SettingError;

/// An error from an administrative operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// The cluster is not bootstrapped yet, or this node has not joined it.
    #[error(
        "this node has not joined a cluster, or was removed from it: its log and `/readyz` give the reason"
    )]
    NotBootstrapped,
    /// The metadata group has no leader. Nothing was changed.
    #[error(
        "the metadata group has no leader, so nothing was changed: restore a majority of its \
         nodes, then retry"
    )]
    NoLeader,
    /// The leader failed during the request, so the change may or may not have been committed.
    #[error(
        "the outcome is unknown, so the change may or may not have been applied: check the cluster \
         status, then retry"
    )]
    OutcomeUnknown,
    /// The cluster has no node with this id.
    #[error("the cluster has no node {0}: check the cluster status for valid node ids")]
    UnknownNode(NodeNumber),
    /// Quorum recovery has declared the node lost, so it cannot get a join token or be undrained.
    #[error(
        "quorum recovery removed node {0}, and its old disk must not rejoin: use a new node id, or \
         add the id with `heliograph cluster apply` and start the node with an empty disk"
    )]
    RemovedByRecovery(NodeNumber),
    /// The document for a new cluster does not say which nodes it has.
    #[error("a new cluster needs a list of nodes: set `nodes` to a count or a list of ids")]
    InitWithoutNodes,
    /// The cluster is not created, because a node does not respond or is not empty.
    #[error("cannot create the cluster yet: {0}")]
    InitBlocked(std::sync::Arc<str>),
    /// The node has already joined the cluster.
    #[error(
        "this node has joined already: use `replace` to rejoin it with an empty disk, or \
         `remove` to remove it"
    )]
    AlreadyMember,
    /// Another node already uses the address.
    #[error("node {0} already uses this address: each node needs a unique address")]
    AddressTaken(NodeNumber),
    /// The change would leave a Raft group without a majority of up-to-date replicas.
    #[error(
        "Raft group {0} would be left without a majority of up-to-date replicas: check the node \
         id, and first restore the group's other nodes"
    )]
    WouldLoseQuorum(u32),
    /// The node cannot be removed, because too few running nodes would remain for its replicas.
    #[error(
        "the removal could not finish, because only {remaining} other nodes are in service for \
         {replicas} replicas: first add a node, start or undrain the other nodes, or lower \
         `replicas`"
    )]
    TooFewNodes {
        /// The number of other nodes that respond and can take replicas.
        remaining: usize,
        /// The configured number of replicas of a shard.
        replicas: u8,
    },
    /// All other nodes are down, drained or leaving, so no node would serve clients.
    #[error("node {0} is the last node in service: first undrain or start another node")]
    LastActiveNode(NodeNumber),
    /// The node to replace is running with a working disk, so its id is probably a mistake.
    #[error("node {0} is running and its disk works: check the node id, or first stop the node")]
    NodeRunning(NodeNumber),
    /// The command would give up the data of a node that has the `replica-diverged` alarm.
    #[error(
        "node {0} has a diverged replica, which may hold the only copy of messages: first run \
         `heliograph cluster salvage {0}`, and then run it with `--discard`"
    )]
    HasDivergedReplica(NodeNumber),
    /// The node still has a replica of this Raft group.
    #[error(
        "the node still holds a replica of group {0}: wait until the replica has moved to \
         another node"
    )]
    StillHasReplica(u32),
    /// The node was invited but has not joined yet.
    #[error("the node has not joined yet: start it with its join token, or `remove` it")]
    NotJoined,
    /// The operator asked to drain a node until it restarts, but the node is unreachable. The
    /// cluster does not know which process the node is running now, so it could not recognize the
    /// restart.
    #[error(
        "node {0} is unreachable and will return to full service when it is back. To keep the \
         node drained, drain it until `undrain`"
    )]
    NodeUnreachable(NodeNumber),
    /// The Raft group did not elect a leader before the request's deadline.
    #[error("group {0} has no leader: restore a majority of its nodes, then retry")]
    GroupWithoutLeader(u32),
    /// The leader could not write a backup snapshot to disk.
    #[error("node {node} cannot write a backup snapshot: {reason}")]
    SnapshotFailed {
        /// The node that failed to write the snapshot.
        node: NodeNumber,
        /// The reason why the backup snapshot could not be written.
        reason: std::sync::Arc<str>,
    },
    /// The node could not recover messages from, or delete, the copies that it saved of replicas
    /// whose data differed from the leader's.
    #[error("salvage failed on node {node} while processing its saved replica copies: {reason}")]
    SalvageFailed {
        /// The node that holds the saved copies of diverged replicas.
        node: NodeNumber,
        /// The reason why the saved replica copies could not be processed, and the recommended
        /// action.
        reason: std::sync::Arc<str>,
    },
    /// The command would lose data, and the operator has not confirmed that exact loss.
    #[error(transparent)]
    Plan(#[from] super::PlanError),
    /// No consistent set of snapshots could be taken, because leaders changed or were busy writing.
    #[error(
        "cannot take a consistent snapshot of all Raft groups, because some leaders changed or \
         were busy: try again"
    )]
    NoConsistentCut,
    /// The backup snapshot is no longer available. Either newer snapshots have replaced it, or the
    /// node that stored it is gone.
    #[error("node {node} no longer has the backup snapshot of group {group}: start a new backup")]
    SnapshotGone {
        /// The Raft group whose backup snapshot no longer exists.
        group: u32,
        /// The node that stored the backup snapshot.
        node: NodeNumber,
    },
    /// The dead-letter queue has no message with this id. The message may already have been retried
    /// or dropped.
    #[error(
        "dead letter {0} does not exist: list the dead letters with `heliograph cluster dead-letters list`"
    )]
    UnknownDeadLetter(DeadLetterId),
    /// No reachable node has a copy of one of the Raft group's blobs.
    #[error(
        "Raft group {0} needs a blob (a file or large message), but no reachable node has a \
         copy: restore the group's other nodes, then retry"
    )]
    BlobUnavailable(u32),
    /// Every copy of a blob is lost, which prevents a backup or the removal of a node.
    #[error(
        "Raft group {0} needs a blob (a file or large message), but every copy is lost. Restore \
         the blob's files, or run `heliograph cluster accept-blob-loss`, then \
         retry."
    )]
    BlobLost(u32),
    /// The command conflicts with a concurrent change or with the current cluster state.
    #[error(
        "the cluster metadata changed while this request was running: check the cluster status, \
         then retry"
    )]
    Conflict,
    /// A replacement of secrets does not have the next version.
    #[error(transparent)]
    SecretVersion(crate::WrongSecretVersion),
    /// The nodes' wall clocks disagree: there is no majority of nodes that report the same time.
    #[error(
        "no majority of the nodes agrees on the time to within 1 minute. Synchronize their clocks, start any stopped nodes, and retry."
    )]
    ClocksDisagree,
    /// The upgrade cannot be finished, because this node runs an older release and could no longer
    /// take part in the cluster.
    #[error("node {0} runs an older release than other nodes: upgrade it, then retry")]
    OlderRelease(NodeNumber),
    /// The upgrade cannot be finished, because this node is unreachable and its release is unknown.
    /// If the node runs an older release, it could no longer take part in the cluster.
    #[error(
        "node {0} is unreachable and may run an older release: start it or `remove` it, then \
         retry"
    )]
    UnknownRelease(NodeNumber),
    /// The maximum number of devices with a quota override is reached.
    #[error(
        "1000 devices already have their own quota, which is the maximum: first remove the \
         quota of another device with --reset"
    )]
    TooManyQuotas,
    /// A setting's value is out of range.
    #[error(transparent)]
    Setting(SettingError),
    /// The desired state is invalid or unsafe. Nothing was changed.
    #[error(transparent)]
    DesiredState(DesiredStateError),
    /// The node id is 0, but ids start at 1.
    #[error("a node id must be a number from 1 to 65535")]
    NodeIdZero,
    /// The address is not in the form `host:port`.
    #[error("the address must be host:port, for example relay-4.example.org:7400")]
    InvalidAddress,
    /// The zone name is too long or contains spaces or control characters.
    #[error("a zone name must have at most 64 bytes and no spaces or control characters")]
    InvalidZone,
    /// The shard cannot be split now. Contains the reason and what to do.
    #[error("cannot split the shard, because {0}")]
    CannotSplit(&'static str),
}

impl AdminError {
    /// Returns `true` if retrying the same request may succeed.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Self::NotBootstrapped
                | Self::InitBlocked(_)
                | Self::NoLeader
                | Self::OutcomeUnknown
                | Self::NodeUnreachable(_)
                | Self::StillHasReplica(_)
                | Self::GroupWithoutLeader(_)
                | Self::SnapshotGone { .. }
                | Self::NoConsistentCut
                | Self::OlderRelease(_)
                | Self::UnknownRelease(_)
                | Self::BlobUnavailable(_)
        )
    }
}
