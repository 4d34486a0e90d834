//! Messages that make the node actor start, stop or re-seed replicas.

use heliograph_storage::GroupId;
use tokio::sync::oneshot;

use crate::process::failure::NodeFailure;

/// Messages for the node actor.
pub(crate) enum NodeMessage {
    /// Reconciles the local replicas with the metadata.
    Tick,
    /// Opens the stored metadata replica with this incarnation and replies with the result.
    ///
    /// Only the node actor starts and stops replicas. Two Raft instances of one replica would share
    /// an identity and a log.
    OpenMetadata(u32, oneshot::Sender<Result<(), NodeFailure>>),
    /// Starts the metadata replica with this incarnation, replacing any older incarnation.
    StartMetadata(u32),
    /// Re-seeds the corrupt replica of this group and incarnation. The incarnation keeps a late
    /// report from affecting a replica that was already re-seeded.
    Reseed(GroupId, u32),
    /// Stop the running replica of this group and incarnation, and have it re-seeded.
    Quarantine(GroupId, u32, QuarantineReason),
}

/// The reason why a replica with intact files must be re-seeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QuarantineReason {
    /// The disk was rolled back, so the replica has forgotten votes and entries.
    Rollback,
    /// The replica has state that the majority lacks. A copy is saved first.
    Divergence,
}
