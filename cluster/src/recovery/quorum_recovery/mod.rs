//! Offline recovery from the permanent loss of a quorum.
//!
//! The operator runs the recovery on the stopped surviving nodes, and only if the other nodes will
//! never return.
//!
//! - `survey`: reads the survivors' logs and metadata.
//! - `plan`: decides which groups have lost their quorum and how to recover them.
//! - `splits`: brings the metadata and the shards to the same stage of each shard split.
//! - `apply`: writes the plan to the survivors' logs.
//!
//! In each group without a quorum, the survivor with the most up-to-date log gets a new membership
//! entry that lists only survivors. The entry's term is above every known term. Under Raft's rules
//! only that survivor can become leader, and the others adopt its log. The metadata group also gets
//! a command that removes the lost nodes. Every survivor gets a new recovery generation, so that it
//! refuses all nodes whose data the recovery has not seen.

mod apply;
mod plan;
mod splits;
mod survey;

use heliograph_transport::NodeId;

pub use apply::apply;
pub use plan::{GroupPlan, RecoveryPlan, plan};
pub use survey::{ReplicaReport, Survey, Survivor, survey};

/// The reason why a quorum recovery failed.
///
/// Nothing was changed, unless [`apply()`] returned [`RecoveryError::Storage`]. In that case the
/// recovery is safe to repeat.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// A survivor's storage cannot be read or written.
    #[error("node {node}: {reason}")]
    Storage {
        /// The node whose storage failed.
        node: NodeId,
        /// A description of the failure.
        reason: std::sync::Arc<str>,
    },
    /// No group has lost its quorum, so no recovery is needed.
    #[error(
        "every group still has a quorum among these nodes: start them, and remove the lost \
         nodes with `heliograph cluster remove`. If a node reports that its data directory is \
         outdated, move it aside and replace the node"
    )]
    QuorumNotLost,
    /// No survivor has a voting replica of a group.
    #[error(
        "no survivor has a replica of {group}, and the cluster cannot run without its data: \
         restore a backup"
    )]
    NoSurvivor {
        /// The group's display name, such as `shard 3`.
        group: String,
    },
    /// Too many voters of the metadata group survive. They could elect a leader that overwrites the
    /// log entry written by the recovery.
    #[error(
        "a shard has lost its quorum, but so many metadata voters survive that they could \
         outvote the recovery and undo it. Retry with fewer nodes, and keep the nodes that have \
         replicas of the affected shards"
    )]
    TooManyMetadataSurvivors,
    /// Survivors with outdated replicas could elect a leader that lacks accepted messages.
    #[error(
        "outdated replicas of {group} could outvote the newest one: leave out the data directory \
         of node {node}"
    )]
    StaleReplica {
        /// The group's display name, such as `shard 3`.
        group: String,
        /// The node with the most outdated of those replicas.
        node: NodeId,
    },
    /// One of the survivors is not a member, or an earlier recovery has declared it lost.
    #[error("node {0} is not a member of the cluster: leave out its data directory")]
    UnknownNode(NodeId),
    /// One of the data directories is from before the replacement of its node's disk.
    #[error("the disk of node {0} was replaced: leave out its old data directory")]
    ReplacedDisk(NodeId),
    /// One of the data directories is a restored backup that no cluster has used.
    #[error("node {0} has only an unused copy of a backup: leave out its data directory")]
    UnusedRestore(NodeId),
    /// No survivor has any cluster metadata.
    #[error("these data directories have no metadata log: check that the copies are complete")]
    NotBootstrapped,
}
