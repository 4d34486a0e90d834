//! Backoff for benchmark senders that normally send a new message as soon as they get a response.
//! If the response is a rejection, the sender waits first, so that it does not flood the relay.

use std::{sync::atomic::Ordering, time::Duration};

use tokio::time::{Instant, sleep};

use super::counters::Counters;

/// After a full mailbox rejects a message, the sender waits until this many messages have been
/// delivered. The value is 75% of a mailbox's quota of 10,000 messages.
///
/// With a smaller value, the mailbox would become full more often, and a full mailbox rejects all
/// messages that are on their way. With a larger value, the recipient could run out of messages to
/// read.
const DELIVERIES_BEFORE_RETRY: u64 = 7_500;
/// The maximum backoff after a `mailbox_full` rejection. It equals the relay's `Retry-After` value.
const MAX_MAILBOX_FULL_BACKOFF: Duration = Duration::from_secs(1);
/// The backoff after other rejections, such as those caused by an election or a full queue.
const DEFAULT_BACKOFF: Duration = Duration::from_millis(100);
/// The interval at which a sender checks whether its backoff after a rejected message has ended.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The condition that ends a sender's wait after a rejected message. The wait ends when the total
/// number of delivered messages reaches `delivered`, or at `deadline`, whichever comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RetryCondition {
    delivered: u64,
    deadline: Instant,
}

impl RetryCondition {
    fn for_rejection(code: &str, delivered: u64, now: Instant) -> Self {
        match code {
            "mailbox_full" => Self {
                delivered: delivered + DELIVERIES_BEFORE_RETRY,
                deadline: now + MAX_MAILBOX_FULL_BACKOFF,
            },
            _ => Self { delivered: u64::MAX, deadline: now + DEFAULT_BACKOFF },
        }
    }

    fn is_met(&self, delivered: u64, now: Instant) -> bool {
        delivered >= self.delivered || now >= self.deadline
    }
}

/// The waits that a sender has started, one for each rejected message. When a wait ends, the sender
/// may send one new message.
#[derive(Debug, Default)]
pub(crate) struct BackoffSlots(Vec<RetryCondition>);

impl BackoffSlots {
    /// Starts a backoff for one message that was rejected with the given error code.
    pub(crate) fn park(&mut self, code: &str, counters: &Counters) {
        let delivered = counters.delivered.load(Ordering::Relaxed);
        self.0.push(RetryCondition::for_rejection(code, delivered, Instant::now()));
    }

    /// Removes the backoffs that have ended, and returns how many were removed. The sender may send
    /// one new message for each.
    pub(crate) fn release_ready(&mut self, counters: &Counters) -> u32 {
        if self.0.is_empty() {
            return 0;
        }
        let (delivered, now) = (counters.delivered.load(Ordering::Relaxed), Instant::now());
        let before = self.0.len();
        self.0.retain(|condition| !condition.is_met(delivered, now));
        (before - self.0.len()) as u32
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Waits after a rejected message, for a time that depends on the error code. Returns early if the
/// benchmark ends.
pub(crate) async fn back_off(code: &str, counters: &Counters) {
    let mut slots = BackoffSlots::default();
    slots.park(code, counters);
    while slots.release_ready(counters) == 0 && !counters.is_finished() {
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn mailbox_full_backoff_ends_after_deliveries_or_timeout() {
        let now = Instant::now();
        let condition = RetryCondition::for_rejection("mailbox_full", 500, now);
        assert!(!condition.is_met(500 + DELIVERIES_BEFORE_RETRY - 1, now));
        assert!(condition.is_met(500 + DELIVERIES_BEFORE_RETRY, now));
        assert!(condition.is_met(500, now + MAX_MAILBOX_FULL_BACKOFF));
        let other = RetryCondition::for_rejection("overloaded", 500, now);
        assert!(!other.is_met(1 << 40, now));
        assert!(other.is_met(500, now + DEFAULT_BACKOFF));
    }
}
