//! Tracks the messages that have been accepted but not yet delivered.

use std::{
    collections::HashSet,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Result, bail};
use heliograph_client::AuthMethod;
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

use crate::history::MessageNumber;

/// The progress of a workload, shared by all of its clients.
#[derive(Debug, Default)]
pub(super) struct Progress {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    accepted: u64,
    delivered: HashSet<MessageNumber>,
    /// Messages that were accepted but have not been delivered.
    undelivered: HashSet<MessageNumber>,
    /// The errors with which the relay rejected valid requests. This list is empty unless the relay
    /// has a bug.
    rejections: Vec<String>,
    resumed: ResumeCounts,
}

/// The number of times that the client library reconnected to another node, counted separately for
/// each authentication method.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResumeCounts {
    /// The number of reconnections that authenticated with a resumption ticket, a token issued by
    /// the previous node.
    pub by_ticket: u64,
    /// The number of reconnections that authenticated with the device's API key.
    pub by_key: u64,
}

/// The maximum number of rejections that are recorded.
const MAX_RECORDED_REJECTIONS: usize = 20;

impl Progress {
    fn update<T>(&self, f: impl FnOnce(&mut State) -> T) -> T {
        let result = f(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner));
        self.changed.notify_waiters();
        result
    }

    pub(super) fn record_accepted(&self, message: MessageNumber) {
        self.update(|state| {
            state.accepted += 1;
            if !state.delivered.contains(&message) {
                state.undelivered.insert(message);
            }
        });
    }

    pub(super) fn record_delivered(&self, message: MessageNumber) {
        self.update(|state| {
            state.delivered.insert(message);
            state.undelivered.remove(&message);
        });
    }

    /// Stops waiting for the delivery of a message.
    pub(super) fn abandon(&self, message: MessageNumber) {
        self.update(|state| state.undelivered.remove(&message));
    }

    /// Returns `true` if the recipient has received the message.
    pub(super) fn is_delivered(&self, message: MessageNumber) -> bool {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).delivered.contains(&message)
    }

    pub(super) fn record_rejection(&self, response: String) {
        self.update(|state| {
            if state.rejections.len() < MAX_RECORDED_REJECTIONS {
                state.rejections.push(response);
            }
        });
    }

    pub(super) fn rejections(&self) -> Vec<String> {
        self.update(|state| state.rejections.clone())
    }

    pub(super) fn record_resume(&self, method: AuthMethod) {
        self.update(|state| match method {
            AuthMethod::Ticket => state.resumed.by_ticket += 1,
            AuthMethod::ApiKey => state.resumed.by_key += 1,
        });
    }

    pub(super) fn resume_counts(&self) -> ResumeCounts {
        self.update(|state| state.resumed)
    }

    pub(super) fn accepted_total(&self) -> u64 {
        self.update(|state| state.accepted)
    }

    fn undelivered_count(&self) -> usize {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).undelivered.len()
    }

    /// Waits until `count` more messages have been accepted.
    pub(super) async fn wait_for_accepted(&self, count: u64, timeout: Duration) -> Result<()> {
        let goal = self.accepted_total() + count;
        let deadline = Instant::now() + timeout;
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            let accepted = self.state.lock().unwrap_or_else(PoisonError::into_inner).accepted;
            if accepted >= goal {
                return Ok(());
            }
            if timeout_at(deadline, changed).await.is_err() {
                bail!(
                    "only {} of {count} messages were accepted within {timeout:?}",
                    accepted + count - goal
                );
            }
        }
    }

    /// Waits until all accepted messages are delivered, or until no new message has been delivered
    /// for `idle_timeout`. Returns the number of undelivered messages. The checker decides later
    /// whether they were lost.
    pub(super) async fn wait_until_drained(&self, idle_timeout: Duration) -> usize {
        let mut min_undelivered = usize::MAX;
        let mut deadline = Instant::now() + idle_timeout;
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            let undelivered = self.undelivered_count();
            if undelivered < min_undelivered {
                // Extend the deadline only when the number of undelivered messages falls, so that
                // redeliveries of the same message cannot prolong the wait.
                min_undelivered = undelivered;
                deadline = Instant::now() + idle_timeout;
            }
            if undelivered == 0 || timeout_at(deadline, changed).await.is_err() {
                return undelivered;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    #[tokio::test]
    async fn drain_completes_whether_accept_or_delivery_comes_first() {
        let progress = Progress::default();
        let [a, b] = [MessageNumber(1), MessageNumber(2)];
        progress.record_delivered(a);
        progress.record_accepted(a);
        assert_eq!(progress.wait_until_drained(TIMEOUT).await, 0);
        progress.record_accepted(b);
        assert_eq!(progress.wait_until_drained(Duration::from_millis(20)).await, 1);
        let (undelivered, ()) = tokio::join!(progress.wait_until_drained(TIMEOUT), async {
            progress.record_delivered(b)
        });
        assert_eq!(undelivered, 0);
    }

    #[tokio::test]
    async fn redeliveries_do_not_extend_drain_timeout() {
        let progress = Progress::default();
        progress.record_accepted(MessageNumber(1));
        let redeliver = async {
            loop {
                progress.record_delivered(MessageNumber(2));
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::select! {
            undelivered = progress.wait_until_drained(Duration::from_millis(20)) => assert_eq!(undelivered, 1),
            () = redeliver => unreachable!("the redelivery loop never ends"),
        }
    }

    #[tokio::test]
    async fn wait_for_accepted_succeeds_at_count_or_times_out() {
        let progress = Progress::default();
        assert!(progress.wait_for_accepted(1, Duration::from_millis(20)).await.is_err());
        let (result, ()) = tokio::join!(progress.wait_for_accepted(2, TIMEOUT), async {
            progress.record_accepted(MessageNumber(1));
            progress.record_accepted(MessageNumber(2));
        });
        result.unwrap();
    }
}
