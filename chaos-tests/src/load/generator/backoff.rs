//! What becomes of a message that was refused: its place in the window waits, so that a closed loop
//! does not flood a relay that has said no.

use std::{sync::atomic::Ordering, time::Duration};

use tokio::time::{Instant, sleep};

use super::counters::Counters;

/// How many messages must have been delivered before the next attempt at a full mailbox: three
/// quarters of the 10,000 that it may have. Each time that it is full all that is in flight is
/// refused, so that is to be seldom; and its recipient is not to idle meanwhile.
const DELIVERIES_BEFORE_RETRY: u64 = 7_500;
/// When a place is used again in any case: what the relay asks for (`Retry-After`) with a full
/// mailbox.
const MAX_MAILBOX_FULL_BACKOFF: Duration = Duration::from_secs(1);
/// How long a place waits after other refusals: an election, or a queue that was full.
const DEFAULT_BACKOFF: Duration = Duration::from_millis(100);
/// Between two looks.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// When a place in a window may be used again.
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

/// The places of a window that wait.
#[derive(Debug, Default)]
pub(crate) struct BackoffSlots(Vec<RetryCondition>);

impl BackoffSlots {
    /// One more waits, after an answer with `code`.
    pub(crate) fn park(&mut self, code: &str, counters: &Counters) {
        let delivered = counters.delivered.load(Ordering::Relaxed);
        self.0.push(RetryCondition::for_rejection(code, delivered, Instant::now()));
    }

    /// Lets those go that have waited long enough; answers how many.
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

/// Waits as long as a place waits that was refused with `code`, or until the run is over.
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
