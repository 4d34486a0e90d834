//! Recovery of messages from diverged replicas.
//!
//! If a replica's data differs from the leader's, its node saves a copy of the replica. An operator
//! can recover the messages in that copy.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// An operation on all copies that one node has saved of replicas whose data differed from the
/// leader's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum SalvageAction {
    /// Finds the undelivered messages in the saved replica copies, and stores those that the
    /// cluster lacks. The copies are kept.
    Replay,
    /// Deletes the saved replica copies and clears their alarms. The operator must confirm the loss
    /// with a plan id.
    Discard,
}

/// The result of a [`SalvageAction`] on a node's saved replica copies. An action that deletes the
/// copies sets only the field `copies`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SalvageReport {
    /// The number of saved copies of diverged replicas that the node had.
    pub copies: u64,
    /// The number of messages that were recovered from the saved replica copies and stored in their
    /// mailboxes again.
    pub salvaged: u64,
    /// The number of messages that needed no recovery, because the cluster still stored them or had
    /// recently delivered them.
    pub already_present: u64,
    /// The number of messages that were not recovered because they have expired.
    pub expired: u64,
    /// The number of messages that were not recovered because their sender is banned, or because
    /// the id of their sender or recipient has a new owner.
    pub skipped: u64,
    /// The number of messages that could not be recovered, because their mailbox rejected them,
    /// their sender or recipient is unproven or their content is unreadable. They stay in the copy.
    pub rejected: u64,
}

/// A part of one node's saved replica copies, which `heliograph backup --diverged-node` reads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DivergedPart {
    /// The list of copies.
    List,
    /// One page of a copy's rows.
    Page {
        /// The copy's id in the list.
        copy: u32,
        /// The page's number, starting at 1.
        page: u64,
    },
    /// One encrypted chunk of a file or large message. It is empty if the copy lacks it.
    Blob {
        /// The copy's id in the list.
        copy: u32,
        /// The blob's id, in hexadecimal.
        blob: String,
        /// The chunk's index in the blob.
        chunk: u32,
    },
}
