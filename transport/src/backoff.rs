//! Exponential backoff for reconnecting to a peer. The caller supplies the randomness.

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use rand::RngExt;

/// Maximum delay, including jitter. With 2 s, a node that returns after a long outage reconnects
/// within the time of one election.
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// Delays between attempts to connect to a peer. Jitter adds up to 100%, so that several nodes do
/// not reconnect at the same moment. The first delay is short because a restarted process listens
/// again within 50 ms, and a failed attempt costs little.
const POLICY: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(25))
    .with_max_delay(Duration::from_secs(1))
    .with_jitter()
    .without_max_times();

/// The backoff of the connection attempts to one peer. It starts with the first failure.
#[derive(Debug, Default)]
pub(crate) struct Backoff(Option<ExponentialBackoff>);

impl Backoff {
    /// Returns the delay before the next attempt.
    pub(crate) fn next_delay(&mut self, rng: &mut impl RngExt) -> Duration {
        let delays = self.0.get_or_insert_with(|| POLICY.with_jitter_seed(rng.random()).build());
        delays.next().expect("the backoff has no attempt limit")
    }

    /// Records that a connection has closed after being open for `uptime`. If `uptime` is longer
    /// than the maximum backoff, the next delay starts from the initial value again.
    pub(crate) fn on_disconnect(&mut self, uptime: Duration) {
        if uptime > MAX_BACKOFF {
            self.0 = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng, rngs::StdRng};

    use super::*;

    #[test]
    fn delay_doubles_up_to_cap_with_jitter() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut backoff = Backoff::default();
        for ceiling_ms in [50, 100, 200, 400, 800, 1_600, 2_000, 2_000, 2_000] {
            let ceiling = Duration::from_millis(ceiling_ms);
            let delay = backoff.next_delay(&mut rng);
            assert!(
                ceiling / 2 <= delay && delay <= ceiling,
                "the delay {delay:?} should be between 50% and 100% of the current maximum \
                 {ceiling:?}"
            );
        }
    }

    #[test]
    fn only_long_lived_connection_resets_backoff() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut backoff = Backoff::default();
        for _ in 0..8 {
            backoff.next_delay(&mut rng);
        }
        backoff.on_disconnect(Duration::from_millis(10));
        assert!(backoff.next_delay(&mut rng) >= MAX_BACKOFF / 2);
        backoff.on_disconnect(MAX_BACKOFF * 2);
        assert!(backoff.next_delay(&mut rng) <= Duration::from_millis(50));
    }
}
