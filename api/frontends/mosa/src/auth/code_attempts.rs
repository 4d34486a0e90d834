//! Limits how often a client may submit an account recovery code.

use heliograph_cluster_api::model::DeviceId;
use heliograph_server::{ClientAddr, ClientContext, Problem, Rate, RateLimiter};
use tokio::time::Instant;

/// Rate limit on attempts to enter a recovery code, per device and client IP address.
///
/// A 128-bit code cannot be guessed, so the limit only bounds the cost of failed attempts. Each IP
/// address has its own limit, so that an attacker cannot lock out the device's real owner.
const CODE_ATTEMPT_RATE: Rate = Rate { per_second: 1, burst: 10 };

/// Rate limiter for attempts to enter a recovery code.
pub(crate) struct CodeAttemptLimiter(RateLimiter<(DeviceId, ClientAddr)>);

impl CodeAttemptLimiter {
    pub(crate) fn new() -> Self {
        Self(RateLimiter::new())
    }

    /// Counts one attempt to enter a recovery code. Fails if the client's IP address has made too
    /// many attempts for this device.
    pub(crate) fn check(&self, client: &ClientContext, device: &DeviceId) -> Result<(), Problem> {
        self.0.acquire(&(device.clone(), client.addr()), CODE_ATTEMPT_RATE, Instant::now()).check()
    }
}
