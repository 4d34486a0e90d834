//! How long to wait before the next attempt to reach a peer. Pure; randomness is passed in.

use std::time::Duration;

use rand::Rng;

/// The first pause. 50 ms: a process that was just restarted listens again by then, and a dead one
/// costs little.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);

/// The longest pause. 2 s: a node that comes back after a long absence is joined again within the
/// time an election takes.
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// Doubling pauses, each jittered down to as little as half, so that nodes that lost the same peer
/// do not return to it in step.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backoff {
    attempts: u32,
}

impl Backoff {
    /// The pause before the next attempt.
    pub(crate) fn next_delay(&mut self, rng: &mut impl Rng) -> Duration {
        // 2^6 × 50 ms is past the longest pause.
        let doubled = INITIAL_BACKOFF * 2u32.pow(self.attempts.min(6));
        self.attempts = self.attempts.saturating_add(1);
        let ceiling = doubled.min(MAX_BACKOFF);
        rng.random_range(ceiling / 2..=ceiling)
    }

    /// Tells that a connection was lost that had stood for `stood`. One that stood longer than the
    /// longest pause was good: the next pause is the first again. One that broke at once was not.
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
            assert!(ceiling / 2 <= delay && delay <= ceiling, "{delay:?} under {ceiling:?}");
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
