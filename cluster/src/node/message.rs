//! What the node actor is told, by whoever finds out that a replica has to start, stop or begin anew.

use heliograph_storage::GroupId;
use tokio::sync::oneshot;

use crate::node::failure::NodeFailure;

/// What the node actor is told.
pub(crate) enum NodeMessage {
    /// Compare the replicas with the registry.
    Tick,
    /// Start the replica of the meta group, of this incarnation, whose data is here, and tell how
    /// that went. Replicas are started and stopped by this actor alone: two Rafts of one replica
    /// would answer for each other, and write into one log.
    OpenMetadata(u32, oneshot::Sender<Result<(), NodeFailure>>),
    /// Start the meta group as the replica of this incarnation; an empty one that runs under
    /// another is replaced.
    StartMetadata(u32),
    /// The running replica of this group, with its incarnation, is damaged. Whoever meets that says so: by the
    /// time it is heard, another one may have begun anew.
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
