//! Exponential backoff for reconnecting to a peer. The caller supplies the randomness.

use std::time::Duration;

use rand::Rng;

/// The delay before the first attempt to reconnect to a peer. It is short because a restarted
/// process listens again within 50 ms, and a failed attempt costs little.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);

/// Maximum backoff. With 2 s, a node that returns after a long outage reconnects within the time of
/// one election.
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// Exponential backoff for connection attempts. Each delay is randomly reduced by up to half, so
/// that several nodes do not reconnect to a peer at the same moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backoff {
    attempts: u32,
}

impl Backoff {
    /// Returns the delay before the next attempt.
    pub(crate) fn next_delay(&mut self, rng: &mut impl Rng) -> Duration {
        // Double the delay at most 6 times, because 2^6 × 50 ms already exceeds the maximum
        // backoff.
        let doubled = INITIAL_BACKOFF * 2u32.pow(self.attempts.min(6));
        self.attempts = self.attempts.saturating_add(1);
        let ceiling = doubled.min(MAX_BACKOFF);
        rng.random_range(ceiling / 2..=ceiling)
    }

    /// Records that a connection has closed after being open for `uptime`. If `uptime` is longer
    /// than the maximum backoff, the next delay starts from the initial value again.
    pub(crate) fn on_disconnect(&mut self, uptime: Duration) {
        if uptime > MAX_BACKOFF {
            self.attempts = 0;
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
        assert!(backoff.next_delay(&mut rng) <= INITIAL_BACKOFF);
    }
}
