//! Decides how long a node collects commands before its shards propose them (adaptive group
//! commit).
//!
//! A round of Raft entries costs about the same for one command as for a hundred. Busy clients send
//! their next command as soon as they get a response, so the node expects one new command for each
//! response of the last round. It waits 1 to 5 ms for those commands. An idle node proposes
//! immediately.

use std::time::Duration;

/// Minimum time to wait for a round to fill. Timers have a resolution of 1 ms.
const MIN_LINGER: Duration = Duration::from_millis(1);
/// Maximum time to wait for a round to fill. It bounds the delay of the first message after a burst.
const MAX_LINGER: Duration = Duration::from_millis(5);
/// Lets a node start a round that is almost full. The node stops waiting once it has 15/16 of the
/// expected number of commands.
const STRAGGLER_DIVISOR: usize = 16;

/// Estimates the number of commands in a node's next round, and the time to wait for them.
#[derive(Debug, Default)]
pub(crate) struct BatchPolicy {
    /// Number of commands that were queued since the last round started.
    queued: usize,
    /// Number of clients that got a response since then, and have not sent another command yet.
    expected: usize,
    /// Time from proposal to completion of the last entry.
    latency: Duration,
}

impl BatchPolicy {
    /// Records that a command was queued.
    pub(crate) fn on_queued(&mut self) {
        self.queued += 1;
        self.expected = self.expected.saturating_sub(1);
    }

    /// Records that a round has started, and returns its number of commands. Clients that have not
    /// returned are no longer expected.
    pub(crate) fn on_round_started(&mut self) -> usize {
        self.expected = 0;
        std::mem::take(&mut self.queued)
    }

    /// Records that an entry completed after `latency`, and that `clients` got a response from it.
    pub(crate) fn on_completed(&mut self, clients: usize, latency: Duration) {
        self.expected += clients;
        self.latency = latency;
    }

    /// Returns `true` if enough of the expected commands are queued to start a round immediately.
    pub(crate) fn is_full(&self) -> bool {
        self.expected <= (self.queued + self.expected) / STRAGGLER_DIVISOR
    }

    /// Returns how long to wait for more commands before starting a round.
    ///
    /// The wait is based on the latency of the last Raft entry. That latency approximates the time
    /// that clients need to receive their responses and send new requests, because both pass
    /// through the same queues.
    pub(crate) fn linger(&self) -> Duration {
        self.latency.clamp(MIN_LINGER, MAX_LINGER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue(policy: &mut BatchPolicy, commands: usize) {
        (0..commands).for_each(|_| policy.on_queued());
    }

    fn after_round(clients: usize, latency: Duration) -> BatchPolicy {
        let mut policy = BatchPolicy::default();
        policy.on_completed(clients, latency);
        policy
    }

    #[test]
    fn single_sender_never_waits() {
        let mut policy = BatchPolicy::default();
        for _ in 0..3 {
            policy.on_queued();
            assert!(policy.is_full());
            policy.on_round_started();
            policy.on_completed(1, MIN_LINGER);
        }
    }

    #[test]
    fn alternating_half_batches_are_merged() {
        let mut policy = BatchPolicy::default();
        queue(&mut policy, 4);
        policy.on_completed(4, MIN_LINGER);
        assert!(!policy.is_full());
        queue(&mut policy, 4);
        assert!(policy.is_full());
    }

    #[test]
    fn clients_of_all_entries_are_expected() {
        let mut policy = after_round(3, MIN_LINGER);
        policy.on_completed(5, MIN_LINGER);
        queue(&mut policy, 7);
        assert!(!policy.is_full());
        queue(&mut policy, 1);
        assert!(policy.is_full());
    }

    #[test]
    fn clients_that_miss_a_round_are_no_longer_expected() {
        let mut policy = after_round(64, MIN_LINGER);
        policy.on_queued();
        assert!(!policy.is_full());
        policy.on_round_started();
        policy.on_completed(1, MIN_LINGER);
        policy.on_queued();
        assert!(policy.is_full());
    }

    #[test]
    fn round_does_not_wait_for_stragglers() {
        let mut policy = after_round(160, MIN_LINGER);
        queue(&mut policy, 149);
        assert!(!policy.is_full());
        queue(&mut policy, 1);
        assert!(policy.is_full());
    }

    #[test]
    fn linger_equals_last_latency_clamped_to_bounds() {
        for (latency, linger) in [(0, MIN_LINGER), (3, Duration::from_millis(3)), (900, MAX_LINGER)]
        {
            assert_eq!(after_round(2, Duration::from_millis(latency)).linger(), linger);
        }
    }
}
