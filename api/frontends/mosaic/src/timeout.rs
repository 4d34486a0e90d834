//! Timeout for cluster operations.

use std::time::Duration;

use tokio::time::Instant;

/// Maximum time to wait for the cluster to complete one operation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClusterTimeout(pub(crate) Duration);

impl ClusterTimeout {
    /// Returns the deadline for an operation that starts now.
    pub(crate) fn deadline(self) -> Instant {
        Instant::now() + self.0
    }
}
