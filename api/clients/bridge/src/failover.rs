//! Round-robin endpoint selection with exponential backoff.

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBuilder};

/// Delays between connection attempts. The delay doubles with each round of failures. Jitter adds up
/// to 100%, so that bridges do not all reconnect at once.
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(500))
    .with_max_delay(Duration::from_secs(30))
    .with_jitter()
    .without_max_times();
/// A connection that stays up for this long resets the backoff.
const STABLE_THRESHOLD: Duration = Duration::from_secs(60);

/// Tracks the next endpoint to try and the number of consecutive failures.
pub(crate) struct Failover {
    endpoint_count: usize,
    current: usize,
    failures: usize,
}

impl Failover {
    /// Creates the failover state for `endpoint_count` endpoints.
    pub(crate) fn new(endpoint_count: usize) -> Self {
        Self { endpoint_count: endpoint_count.max(1), current: 0, failures: 0 }
    }

    /// Returns the index of the endpoint that the next connection attempt should use.
    pub(crate) fn current_index(&self) -> usize {
        self.current
    }

    /// Records that a connection failed after `uptime`, and returns the delay before the next
    /// attempt.
    pub(crate) fn on_failure(&mut self, uptime: Duration) -> Duration {
        self.failures =
            if uptime >= STABLE_THRESHOLD { 1 } else { self.failures.saturating_add(1) };
        self.current = (self.current + 1) % self.endpoint_count;
        // Increase the backoff only after all endpoints have failed, because another one may be
        // reachable.
        let rounds = self.failures / self.endpoint_count;
        BACKOFF.build().nth(rounds.saturating_sub(1)).expect("the backoff has no attempt limit")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_each_round_and_resets_after_stable_connection() {
        let assert_delays = |failover: &mut Failover, ceilings: &[u64]| {
            for &seconds in ceilings {
                let (delay, ceiling) =
                    (failover.on_failure(Duration::ZERO), Duration::from_secs(seconds));
                assert!((ceiling / 2..=ceiling).contains(&delay), "{delay:?} for {ceiling:?}");
            }
        };
        let mut one = Failover::new(1);
        assert_delays(&mut one, &[1, 2, 4, 8, 16, 32]);
        assert_delays(&mut one, &[60; 200]);
        let mut three = Failover::new(3);
        assert_delays(&mut three, &[1, 1, 1, 1, 1, 2, 2, 2, 4, 4]);
        assert_eq!(three.current_index(), 1);
        assert!(three.on_failure(STABLE_THRESHOLD) <= Duration::from_secs(1));
    }
}
