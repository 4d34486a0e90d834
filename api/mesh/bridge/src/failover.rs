//! Round-robin endpoint selection with exponential backoff.

use std::time::Duration;

use crate::random_u32;

/// Initial delay between connection attempts. The delay doubles with each further round of
/// failures.
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// A connection that stays up for this long resets the backoff.
const STABLE_THRESHOLD: Duration = Duration::from_secs(60);

/// Tracks the next endpoint to try and the number of consecutive failures.
pub(crate) struct Failover {
    endpoint_count: u32,
    current: u32,
    failures: u32,
}

impl Failover {
    /// Creates the failover state for `endpoint_count` endpoints.
    pub(crate) fn new(endpoint_count: usize) -> Self {
        let endpoint_count = u32::try_from(endpoint_count).unwrap_or(u32::MAX).max(1);
        Self { endpoint_count, current: 0, failures: 0 }
    }

    /// Returns the index of the endpoint that the next connection attempt should use.
    pub(crate) fn current_index(&self) -> usize {
        self.current as usize
    }

    /// Records that a connection failed after `uptime`, and returns the delay before the next
    /// attempt.
    ///
    /// The delay is randomized to between 50% and 100% of the backoff, so that bridges do not all
    /// reconnect at once.
    pub(crate) fn on_failure(&mut self, uptime: Duration) -> Duration {
        self.next_backoff(uptime).mul_f64(0.5 + 0.5 * f64::from(random_u32()) / f64::from(u32::MAX))
    }

    /// Advances to the next endpoint and returns the backoff without jitter.
    fn next_backoff(&mut self, uptime: Duration) -> Duration {
        self.failures =
            if uptime >= STABLE_THRESHOLD { 1 } else { self.failures.saturating_add(1) };
        self.current = (self.current + 1) % self.endpoint_count;
        // Increase the backoff only after all endpoints have failed, because another one may be
        // reachable.
        let rounds = self.failures / self.endpoint_count;
        (MIN_BACKOFF * 2_u32.saturating_pow(rounds.saturating_sub(1).min(10))).min(MAX_BACKOFF)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_each_round_and_resets_after_stable_connection() {
        let backoff_secs = |failover: &mut Failover, count: usize| -> Vec<u64> {
            (0..count).map(|_| failover.next_backoff(Duration::ZERO).as_secs()).collect()
        };
        assert_eq!(backoff_secs(&mut Failover::new(1), 8), [1, 2, 4, 8, 16, 32, 60, 60]);
        let mut three = Failover::new(3);
        assert_eq!(backoff_secs(&mut three, 10), [1, 1, 1, 1, 1, 2, 2, 2, 4, 4]);
        assert_eq!(three.current_index(), 1);
        assert_eq!(three.next_backoff(STABLE_THRESHOLD), MIN_BACKOFF);
        let mut one = Failover::new(1);
        backoff_secs(&mut one, 100);
        for _ in 0..100 {
            let backoff = one.on_failure(Duration::ZERO);
            assert!(backoff >= MAX_BACKOFF / 2 && backoff <= MAX_BACKOFF, "{backoff:?}");
        }
    }
}
