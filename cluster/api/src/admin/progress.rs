//! How far the cluster is with moving replicas.

use serde::{Deserialize, Serialize};

/// How far the cluster is with moving replicas to where they should be, as the node that leads
/// meta sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebalanceProgress {
    /// Groups that move at this moment.
    #[serde(rename = "under_way")]
    pub in_progress: u32,
    /// Moves that were completed since the cluster was last at rest (or since another node took
    /// over deciding).
    pub done: u32,
    /// Moves that are still to begin, as far as can be foreseen.
    #[serde(rename = "to_do")]
    pub remaining: u32,
}

impl RebalanceProgress {
    /// Whether every replica is where it should be.
    pub fn is_idle(&self) -> bool {
        self.in_progress == 0 && self.remaining == 0
    }
}
