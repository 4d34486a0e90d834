//! Progress of replica rebalancing.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The progress of replica rebalancing, as seen by the metadata group's leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RebalanceProgress {
    /// The number of Raft groups whose replicas are being moved.
    #[serde(rename = "under_way")]
    pub in_progress: u32,
    /// The number of replica moves completed since the cluster was last balanced or the metadata
    /// group's leader changed.
    pub done: u32,
    /// The estimated number of replica moves that have not started yet.
    #[serde(rename = "to_do")]
    pub remaining: u32,
}

impl RebalanceProgress {
    /// Returns `true` if no replica moves are running or planned.
    pub fn is_idle(&self) -> bool {
        self.in_progress == 0 && self.remaining == 0
    }
}
