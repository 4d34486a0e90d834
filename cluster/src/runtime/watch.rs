//! A deterministic replacement for `tokio::sync::watch`.
//!
//! Waiters are woken in FIFO order. Tokio's channel uses randomness that cannot be seeded, which
//! would make simulations unrepeatable.
//!
//! Senders never wait for a slow receiver. A receiver sees the latest value and may skip earlier
//! ones.

use std::{
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use parking_lot::{MappedRecursiveRwLockReadGuard, RecursiveRwLock, RecursiveRwLockReadGuard};
use tokio::{sync::Notify, task::coop};

/// Error returned when all senders of a watch channel have been dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("watch channel closed")]
pub struct Closed;

#[derive(Debug)]
struct State<T> {
    value: T,
    /// Number of times that the value has changed.
    version: u64,
    senders: usize,
}

#[derive(Debug)]
struct Shared<T> {
    /// With a fair lock, a nested borrow would deadlock behind a waiting writer.
    state: RecursiveRwLock<State<T>>,
    receivers: AtomicUsize,
    changed: Notify,
}

/// The sending half of a watch channel.
#[derive(Debug)]
pub struct Sender<T> {
    shared: Arc<Shared<T>>,
}

/// The receiving half of a watch channel.
#[derive(Debug)]
pub struct Receiver<T> {
    shared: Arc<Shared<T>>,
    /// The last version of the value that this receiver has seen.
    seen_version: u64,
}

/// A read guard for the watched value. It blocks senders, so never hold it across an `.await`.
pub struct Ref<'a, T>(MappedRecursiveRwLockReadGuard<'a, T>);

impl<T> Deref for Ref<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> Shared<T> {
    fn value(&self) -> Ref<'_, T> {
        Ref(RecursiveRwLockReadGuard::map(self.state.read(), |state| &state.value))
    }
}

impl<T> Sender<T> {
    /// Creates a watch channel with an initial value.
    pub fn new(value: T) -> Self {
        let state = RecursiveRwLock::new(State { value, version: 0, senders: 1 });
        let receivers = AtomicUsize::new(0);
        Self { shared: Arc::new(Shared { state, receivers, changed: Notify::new() }) }
    }

    /// Creates a receiver that treats the current value as seen.
    pub fn subscribe(&self) -> Receiver<T> {
        self.shared.receivers.fetch_add(1, Ordering::Relaxed);
        let seen_version = self.shared.state.read().version;
        Receiver { shared: Arc::clone(&self.shared), seen_version }
    }

    /// Borrows the current value.
    pub fn borrow(&self) -> Ref<'_, T> {
        self.shared.value()
    }

    /// Returns `true` if at least one receiver exists.
    pub fn has_receivers(&self) -> bool {
        self.shared.receivers.load(Ordering::Relaxed) > 0
    }

    /// Calls `modify` on the value and notifies the receivers if it returns `true`.
    pub fn send_if_modified(&self, modify: impl FnOnce(&mut T) -> bool) -> bool {
        let modified = {
            let mut state = self.shared.state.write();
            let modified = modify(&mut state.value);
            state.version += u64::from(modified);
            modified
        };
        if modified {
            self.shared.changed.notify_waiters();
        }
        modified
    }

    /// Modifies the watched value in place and notifies all receivers of the channel.
    pub fn send_modify(&self, modify: impl FnOnce(&mut T)) {
        self.send_if_modified(|value| {
            modify(value);
            true
        });
    }

    /// Replaces the value, notifies the receivers and returns the previous value.
    pub fn send_replace(&self, mut value: T) -> T {
        self.send_modify(|current| std::mem::swap(current, &mut value));
        value
    }
}

impl<T: Default> Default for Sender<T> {
    fn default() -> Self {
        Self::new(T::default())
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.shared.state.write().senders += 1;
        Self { shared: Arc::clone(&self.shared) }
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let remaining = {
            let mut state = self.shared.state.write();
            state.senders -= 1;
            state.senders
        };
        if remaining == 0 {
            self.shared.changed.notify_waiters();
        }
    }
}

impl<T> Receiver<T> {
    /// Borrows the current value without marking it as seen.
    pub fn borrow(&self) -> Ref<'_, T> {
        self.shared.value()
    }

    /// Borrows the current value and marks it as seen.
    pub fn borrow_and_update(&mut self) -> Ref<'_, T> {
        let state = self.shared.state.read();
        self.seen_version = state.version;
        Ref(RecursiveRwLockReadGuard::map(state, |state| &state.value))
    }

    /// Waits for an unseen change and marks it as seen. This method is cancel safe.
    pub async fn changed(&mut self) -> Result<(), Closed> {
        // Use up some of the task's Tokio scheduling budget, as Tokio's own watch channel does. The
        // task then yields to other tasks even if the watched value changes constantly.
        coop::consume_budget().await;
        loop {
            // Register for notification before checking the version, so that no change is missed in
            // between.
            let changed = self.shared.changed.notified();
            {
                let state = self.shared.state.read();
                if state.version != self.seen_version {
                    self.seen_version = state.version;
                    return Ok(());
                }
                if state.senders == 0 {
                    return Err(Closed);
                }
            }
            changed.await;
        }
    }

    /// Waits until the value satisfies `predicate`.
    pub async fn wait_for(
        &mut self,
        mut predicate: impl FnMut(&T) -> bool,
    ) -> Result<Ref<'_, T>, Closed> {
        loop {
            let is_satisfied = predicate(&self.borrow_and_update());
            if is_satisfied {
                return Ok(self.shared.value());
            }
            self.changed().await?;
        }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        self.shared.receivers.fetch_add(1, Ordering::Relaxed);
        Self { shared: Arc::clone(&self.shared), seen_version: self.seen_version }
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.receivers.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    #[tokio::test]
    async fn receiver_sees_latest_value_then_closed() {
        let sender = Sender::new(0);
        let mut receiver = sender.subscribe();
        let waiting = tokio::spawn(async move {
            receiver.changed().await.unwrap();
            let seen = *receiver.borrow();
            (seen, receiver)
        });
        tokio::task::yield_now().await;
        sender.send_replace(1);
        sender.send_replace(2);
        let (seen, mut receiver) = waiting.await.unwrap();
        assert_eq!(seen, 2);
        sender.send_replace(3);
        drop(sender);
        assert_eq!(
            receiver.changed().await,
            Ok(()),
            "the last change must be seen before the channel closes"
        );
        assert_eq!(receiver.changed().await, Err(Closed));
        assert_eq!(*receiver.borrow(), 3);
    }

    #[test]
    fn nested_borrow_does_not_deadlock_with_waiting_writer() {
        let sender = Arc::new(Sender::new(1));
        let (result_tx, result_rx) = std::sync::mpsc::channel();
        let reader = Arc::clone(&sender);
        std::thread::spawn(move || {
            let first_borrow = reader.borrow();
            let writer = Arc::clone(&reader);
            let (started_tx, started_rx) = std::sync::mpsc::channel();
            std::thread::spawn(move || {
                started_tx.send(()).unwrap();
                writer.send_replace(2)
            });
            started_rx.recv().unwrap();
            // A reader cannot observe when the writer begins to wait, so it borrows many times.
            for _ in 0..1_000 {
                std::thread::yield_now();
                drop(reader.borrow());
            }
            result_tx.send((*first_borrow, *reader.borrow())).unwrap();
        });
        let values = result_rx.recv_timeout(std::time::Duration::from_secs(20));
        assert_eq!(values, Ok((1, 1)), "a nested borrow must not deadlock");
    }

    #[tokio::test]
    async fn wait_for_accepts_current_or_later_value() {
        let sender = Sender::new(5);
        let mut receiver = sender.subscribe();
        assert_eq!(*receiver.wait_for(|value| *value == 5).await.unwrap(), 5);
        let other = sender.clone();
        drop(sender);
        let waiting = tokio::spawn(async move { receiver.wait_for(|v| *v > 9).await.map(|v| *v) });
        tokio::task::yield_now().await;
        assert!(!other.send_if_modified(|_| false));
        other.send_modify(|value| *value = 10);
        assert_eq!(waiting.await.unwrap(), Ok(10));
    }

    #[tokio::test]
    async fn sender_tracks_receiver_count() {
        let sender = Sender::new(());
        assert!(!sender.has_receivers());
        let receiver = sender.subscribe();
        let another = receiver.clone();
        drop(receiver);
        assert!(sender.has_receivers());
        drop(another);
        assert!(!sender.has_receivers());
    }

    #[tokio::test]
    async fn waiters_wake_in_fifo_order() {
        let sender = Sender::new(0);
        let woken = Arc::new(Mutex::new(Vec::new()));
        let mut tasks = Vec::new();
        // Spawn 32 tasks that wait for a change. After the yield below, Tokio runs all 32 tasks
        // before it resumes the test. All receivers are therefore waiting when the value changes.
        for number in 0..32 {
            let (mut receiver, woken) = (sender.subscribe(), Arc::clone(&woken));
            tasks.push(tokio::spawn(async move {
                receiver.changed().await.unwrap();
                woken.lock().push(number);
            }));
        }
        tokio::task::yield_now().await;
        sender.send_replace(1);
        for task in tasks {
            task.await.unwrap();
        }
        assert_eq!(*woken.lock(), (0..32).collect::<Vec<_>>());
    }
}
