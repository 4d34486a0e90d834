//! Messages that are due and wait for a connection of their sender.

use std::{
    collections::VecDeque,
    sync::{Mutex, PoisonError},
};

use tokio::sync::Semaphore;

/// Messages that may wait for one sender; more mean that the load generator, or the relay's
/// back-pressure, cannot keep the rate.
const MAX_QUEUED_MESSAGES: usize = 100_000;

/// A message that is due.
#[derive(Debug)]
pub(crate) struct ScheduledMessage {
    pub(crate) id: String,
    pub(crate) text: String,
}

/// A queue that one thread fills and any number of connections empty.
#[derive(Debug)]
pub(crate) struct SendQueue {
    queue: Mutex<VecDeque<ScheduledMessage>>,
    /// A permit for each message; after the last one, for each connection.
    available: Semaphore,
}

impl Default for SendQueue {
    fn default() -> Self {
        Self { queue: Mutex::default(), available: Semaphore::new(0) }
    }
}

impl SendQueue {
    /// Adds one; `false` when it is full.
    pub(crate) fn push(&self, message: ScheduledMessage) -> bool {
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        if queue.len() >= MAX_QUEUED_MESSAGES {
            return false;
        }
        queue.push_back(message);
        self.available.add_permits(1);
        true
    }

    /// Nothing comes any more: so many connections are told when the queue is empty.
    pub(crate) fn close(&self, connections: usize) {
        self.available.add_permits(connections);
    }

    /// The next message, when there is one; `None` at the end.
    pub(crate) async fn recv(&self) -> Option<ScheduledMessage> {
        self.available.acquire().await.ok()?.forget();
        self.pop()
    }

    /// The next message, if there is one now.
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
        // Whoever only looks takes nobody's end away.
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
