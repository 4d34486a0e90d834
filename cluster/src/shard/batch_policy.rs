//! How many commands a shard's next entry waits for. Pure: time comes in.
//!
//! An entry costs nearly the same whether it carries one command or a hundred: two calls, three syncs,
//! some twenty wake-ups. Who sends message after message comes back soon after its answer, so those
//! whom the last entry answered, and those who came while it flew, are expected for the next one. Who
//! sends now and then finds nobody expected, and waits for nothing.

use std::time::Duration;

use tokio::time::Instant;

/// The shortest wait. 1 ms: timers are no finer.
const MIN_LINGER: Duration = Duration::from_millis(1);
/// The longest wait. 5 ms: as long as acknowledgements wait.
const MAX_LINGER: Duration = Duration::from_millis(5);
/// Of so many that are expected, one is not waited for.
const STRAGGLER_DIVISOR: usize = 16;

/// See the module.
#[derive(Debug)]
pub(crate) struct BatchPolicy {
    /// How many entries have departed.
    proposed_entries: u64,
    /// How many commands the last one carried.
    batch_size: usize,
    proposed_at: Instant,
    /// How long the last one took.
    latency: Duration,
    /// How many commands the next one may carry.
    expected: usize,
}

impl BatchPolicy {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            proposed_entries: 0,
            batch_size: 0,
            proposed_at: now,
            latency: Duration::ZERO,
            expected: 0,
        }
    }

    /// An entry with so many commands was handed to Raft.
    pub(crate) fn proposed_at(&mut self, batch_size: usize, now: Instant) {
        self.proposed_entries += 1;
        self.batch_size = batch_size;
        self.proposed_at = now;
    }

    /// The entry has its outcome; `queued` commands came meanwhile.
    pub(crate) fn on_completed(&mut self, queued: usize, now: Instant) {
        self.latency = now.saturating_duration_since(self.proposed_at);
        self.expected = self.batch_size + queued;
    }

    /// Whether those are there who are worth a wait.
    pub(crate) fn is_full(&self, queued: usize) -> bool {
        queued >= self.expected - self.expected / STRAGGLER_DIVISOR
    }

    /// How long the rest are waited for: as long as the last entry took, since answers and what follows
    /// on them go through the same queues.
    pub(crate) fn linger(&self) -> Duration {
        self.latency.clamp(MIN_LINGER, MAX_LINGER)
    }

    /// How many entries have departed: tells one wait from the next.
    pub(crate) fn proposed_entries(&self) -> u64 {
        self.proposed_entries
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn complete_entry(
        policy: &mut BatchPolicy,
        batch_size: usize,
        queued: usize,
        latency: Duration,
    ) {
        let now = Instant::now();
        policy.proposed_at(batch_size, now);
        policy.on_completed(queued, now + latency);
    }

    #[test]
    fn first_command_is_proposed_immediately() {
        assert!(BatchPolicy::new(Instant::now()).is_full(1));
    }

    #[test]
    fn single_sender_never_waits() {
        let mut policy = BatchPolicy::new(Instant::now());
        complete_entry(&mut policy, 1, 0, MIN_LINGER);
        assert!(policy.is_full(1));
    }

    #[test]
    fn alternating_half_batches_are_merged() {
        let mut policy = BatchPolicy::new(Instant::now());
        complete_entry(&mut policy, 4, 4, MIN_LINGER);
        assert!(!policy.is_full(4));
        assert!(policy.is_full(8));
    }

    #[test]
    fn expected_size_resets_after_small_batch() {
        let mut policy = BatchPolicy::new(Instant::now());
        complete_entry(&mut policy, 64, 0, MIN_LINGER);
        assert!(!policy.is_full(1));
        // The wait ended with one command.
        complete_entry(&mut policy, 1, 0, MIN_LINGER);
        assert!(policy.is_full(1));
    }

    #[test]
    fn batch_does_not_wait_for_stragglers() {
        let mut policy = BatchPolicy::new(Instant::now());
        complete_entry(&mut policy, 160, 0, MIN_LINGER);
        assert!(!policy.is_full(149));
        assert!(policy.is_full(150));
    }

    #[test]
    fn linger_equals_last_latency_clamped_to_bounds() {
        let mut policy = BatchPolicy::new(Instant::now());
        for (latency, linger) in [(0, MIN_LINGER), (3, Duration::from_millis(3)), (900, MAX_LINGER)]
        {
            complete_entry(&mut policy, 2, 0, Duration::from_millis(latency));
            assert_eq!(policy.linger(), linger);
        }
    }
}
