//! Recovery of messages from the copies that a node keeps of its diverged replicas.

use serde::{Deserialize, Serialize};

/// An operation on all quarantined copies of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SalvageAction {
    /// Stores the waiting messages that the cluster lacks, and keeps the copies.
    Replay,
    /// Deletes the copies and clears their alarms. Fails if a message has not been salvaged.
    Discard,
    /// Deletes the copies and clears their alarms, even if messages are lost.
    ForceDiscard,
}

/// The result of a [`SalvageAction`]. Discarding only counts `copies`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SalvageReport {
    /// Copies that the node had.
    pub copies: u64,
    /// Messages that were stored again.
    pub salvaged: u64,
    /// Messages that the cluster already had, or had recently delivered.
    pub already_present: u64,
    /// Messages that have expired since they were accepted.
    pub expired: u64,
    /// Messages that their mailbox rejected or whose content is unreadable. They stay in the copy.
    pub rejected: u64,
}
