//! The layer that recovers from failures that Raft does not tolerate.
//!
//! [`integrity`] detects rolled-back disks and diverged replicas while the node runs. The other two
//! modules work on stopped nodes: [`quorum_recovery`] revives groups that have lost their majority,
//! and [`backup`] restores a new cluster from a backup.

pub mod backup;
pub(crate) mod integrity;
pub mod quorum_recovery;
