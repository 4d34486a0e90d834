//! A sender's queue in the fixed-rate benchmark. A message enters the queue at its scheduled send
//! time, and waits there until one of the sender's connections is free.

use std::{
    collections::VecDeque,
    sync::{Mutex, PoisonError},
};

use tokio::sync::Semaphore;

/// The queue capacity per sender. A full queue means that the load generator or the relay cannot
/// sustain the rate.
const MAX_QUEUED_MESSAGES: usize = 100_000;

/// A message whose scheduled send time has arrived.
#[derive(Debug)]
pub(crate) struct ScheduledMessage {
    pub(crate) id: String,
    pub(crate) text: String,
}

/// A bounded queue with one producer thread and any number of consuming connections.
#[derive(Debug)]
pub(crate) struct SendQueue {
    queue: Mutex<VecDeque<ScheduledMessage>>,
    /// A semaphore that wakes consumers, with one permit per queued message. Closing the queue adds
    /// one permit per consumer, so that each consumer wakes and finds the queue empty.
    available: Semaphore,
}

impl Default for SendQueue {
    fn default() -> Self {
        Self { queue: Mutex::default(), available: Semaphore::new(0) }
    }
}

impl SendQueue {
    /// Appends a message. Returns `false` if the queue is full.
    pub(crate) fn push(&self, message: ScheduledMessage) -> bool {
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        if queue.len() >= MAX_QUEUED_MESSAGES {
            return false;
        }
        queue.push_back(message);
        self.available.add_permits(1);
        true
    }

    /// Closes the queue. `connections` is the number of consumers. Once the queue is empty, each
    /// consumer receives `None`.
    pub(crate) fn close(&self, connections: usize) {
        self.available.add_permits(connections);
    }

    /// Waits for the next message. Returns `None` if the queue is closed and empty.
    pub(crate) async fn recv(&self) -> Option<ScheduledMessage> {
        self.available.acquire().await.ok()?.forget();
        self.pop()
    }

    /// Returns the next message if one is queued, without waiting.
    pub(crate) fn try_recv(&self) -> Option<ScheduledMessage> {
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        let permit = self.available.try_acquire().ok()?;
        let message = queue.pop_front()?;
        permit.forget();
        Some(message)
    }

    fn pop(&self) -> Option<ScheduledMessage> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner).pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scheduled(id: usize) -> ScheduledMessage {
        ScheduledMessage { id: id.to_string(), text: String::new() }
    }

    #[tokio::test]
    async fn queue_yields_messages_in_order_then_ends_every_consumer() {
        let queue = SendQueue::default();
        for id in 0..3 {
            assert!(queue.push(scheduled(id)));
        }
        assert_eq!(queue.recv().await.unwrap().id, "0");
        assert_eq!(queue.try_recv().unwrap().id, "1");
        queue.close(2);
        assert_eq!(queue.recv().await.unwrap().id, "2");
        // The queue is now closed and empty. `close` added one semaphore permit for each of the two
        // consumers. Check that `try_recv` does not take these permits, so that both `recv` calls
        // still return.
        assert!(queue.try_recv().is_none());
        assert!(queue.recv().await.is_none());
        assert!(queue.recv().await.is_none());
    }

    #[test]
    fn full_queue_rejects_push() {
        let queue = SendQueue::default();
        assert!((0..MAX_QUEUED_MESSAGES).all(|id| queue.push(scheduled(id))));
        assert!(!queue.push(scheduled(MAX_QUEUED_MESSAGES)));
    }
}
