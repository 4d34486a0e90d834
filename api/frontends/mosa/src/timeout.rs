//! Timeout for requests to the cluster.

use std::time::Duration;

use tokio::time::Instant;

/// Maximum time to wait for the cluster to complete one request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestTimeout(pub(crate) Duration);

impl RequestTimeout {
    /// Returns the deadline for a request that starts now.
    pub(crate) fn deadline(self) -> Instant {
        Instant::now() + self.0
    }
}
