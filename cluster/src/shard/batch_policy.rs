//! Decides how long a shard collects commands before it proposes them as one Raft entry (adaptive
//! group commit).
//!
//! A Raft entry costs about the same for one command as for a hundred: two RPCs, three fsyncs and
//! about 20 task wake-ups. Busy clients send their next command as soon as they get a response. The
//! next batch is therefore expected to be as large as the last batch plus the commands that arrived
//! while it was replicated.
//!
//! The shard waits 1 to 5 ms for that many commands. An idle shard proposes immediately.

use std::time::Duration;

use tokio::time::Instant;

/// Minimum time to wait for a batch to fill. Timers have a resolution of 1 ms.
const MIN_LINGER: Duration = Duration::from_millis(1);
/// Maximum time to wait for a batch to fill. It equals the 5 ms for which nodes batch
/// acknowledgments.
const MAX_LINGER: Duration = Duration::from_millis(5);
/// Lets a shard propose a batch that is almost full. The shard stops waiting once it has 15/16 of
/// the expected number of commands.
const STRAGGLER_DIVISOR: usize = 16;

/// Estimates the size of a shard's next batch and the time to wait for it.
#[derive(Debug)]
pub(crate) struct BatchPolicy {
    /// Number of entries proposed so far.
    proposed_entries: u64,
    /// Number of commands in the last entry.
    batch_size: usize,
    proposed_at: Instant,
    /// Time from proposal to completion of the last entry.
    latency: Duration,
    /// Expected number of commands in the next entry.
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

    /// Records that an entry with `batch_size` commands was proposed.
    pub(crate) fn on_proposed(&mut self, batch_size: usize, now: Instant) {
        self.proposed_entries += 1;
        self.batch_size = batch_size;
        self.proposed_at = now;
    }

    /// Records that the entry in flight completed while `queued` commands were waiting.
    pub(crate) fn on_completed(&mut self, queued: usize, now: Instant) {
        self.latency = now.saturating_duration_since(self.proposed_at);
        self.expected = self.batch_size + queued;
    }

    /// Returns `true` if enough of the expected commands are queued to propose immediately.
    pub(crate) fn is_full(&self, queued: usize) -> bool {
        queued >= self.expected - self.expected / STRAGGLER_DIVISOR
    }

    /// Returns how long to wait for more commands before proposing a batch.
    ///
    /// The wait is based on the latency of the last Raft entry. That latency approximates the time
    /// that clients need to receive their responses and send new requests, because both pass
    /// through the same queues.
    pub(crate) fn linger(&self) -> Duration {
        self.latency.clamp(MIN_LINGER, MAX_LINGER)
    }

    /// Returns the number of Raft entries proposed so far. A batching timer is outdated if this
    /// number has changed since the timer started.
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
        policy.on_proposed(batch_size, now);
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
        // Simulate a wait that ended with only one command queued. The policy must then stop
        // waiting for large batches.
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
