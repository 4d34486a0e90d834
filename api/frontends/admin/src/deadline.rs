//! The deadline for admin API requests.

use std::time::Duration;

use tokio::time::Instant;

/// Request timeout, long enough to outlast a leader election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the deadline for a request that starts now.
pub(crate) fn deadline() -> Instant {
    Instant::now() + REQUEST_TIMEOUT
}
