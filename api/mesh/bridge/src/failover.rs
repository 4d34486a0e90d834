//! How long to wait before the next try, and which place is next.

use std::time::Duration;

use crate::random_u32;

/// The pause after the first round of tries; it doubles with each.
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// What has lasted as long was good: the next failure is a first one.
const STABLE_THRESHOLD: Duration = Duration::from_secs(60);

/// Places that are tried one after the other.
pub(crate) struct Failover {
    endpoint_count: u32,
    current: u32,
    failures: u32,
}

impl Failover {
    /// So many places.
    pub(crate) fn new(endpoint_count: usize) -> Self {
        let endpoint_count = u32::try_from(endpoint_count).unwrap_or(u32::MAX).max(1);
        Self { endpoint_count, current: 0, failures: 0 }
    }

    /// Which one is to be tried.
    pub(crate) fn current_index(&self) -> usize {
        self.current as usize
    }

    /// A try ended after so long; answers for how long to wait before the next.
    pub(crate) fn on_failure(&mut self, uptime: Duration) -> Duration {
        self.next_backoff(uptime).mul_f64(0.5 + 0.5 * f64::from(random_u32()) / f64::from(u32::MAX))
    }

    /// At most that; half of it at least, so that all whose relay went do not come at once.
    fn next_backoff(&mut self, uptime: Duration) -> Duration {
        self.failures =
            if uptime >= STABLE_THRESHOLD { 1 } else { self.failures.saturating_add(1) };
        self.current = (self.current + 1) % self.endpoint_count;
        // The others may be there.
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
