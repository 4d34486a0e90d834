//! Holds delayed datagrams, and sends each one when it is due.
//!
//! A thread does the waiting, because Tokio's timer would add up to 2 ms to each delay.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
};

use socket2::SockRef;
use tokio::{net::UdpSocket, time::Instant};

/// The maximum size of all delayed datagrams, in bytes. Additional datagrams are dropped, as they
/// would be by a router with a full queue. With a delay of 75 ms, the limit allows 1.7 GiB/s.
const MAX_QUEUED_BYTES: usize = 128 << 20;

/// A datagram, with the socket that sends it and its destination.
#[derive(Clone, Debug)]
pub(super) struct Datagram {
    pub(super) bytes: Vec<u8>,
    pub(super) socket: Arc<UdpSocket>,
    pub(super) to: SocketAddr,
}

impl Datagram {
    /// Sends the datagram without blocking.
    pub(super) fn send(&self) {
        // Ignore send errors, because they are expected: the socket reports an error if an earlier
        // datagram went to a node that is down.
        let _ = SockRef::from(&*self.socket).send_to(&self.bytes, &self.to.into());
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.bytes.len()
    }
}

/// The delayed datagrams of all links. Dropping the queue discards them.
#[derive(Debug)]
pub(super) struct DelayQueue(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// Signals a new first datagram, or that the queue was dropped.
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The datagrams by due time, and then in the order in which they were added.
    datagrams: BTreeMap<(Instant, u64), Datagram>,
    added: u64,
    memory_bytes: usize,
    is_closed: bool,
}

impl DelayQueue {
    /// Starts the thread that sends the datagrams.
    pub(super) fn start() -> std::io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let sender = shared.clone();
        std::thread::Builder::new().name("link-delay".to_owned()).spawn(move || {
            while let Some(datagram) = sender.wait_for_due() {
                datagram.send();
            }
        })?;
        Ok(Self(shared))
    }

    /// Sends `datagram` at the time `due`, unless the queue is full.
    pub(super) fn push(&self, due: Instant, datagram: Datagram) {
        let mut state = self.0.lock();
        if state.memory_bytes + datagram.memory_bytes() > MAX_QUEUED_BYTES {
            return;
        }
        if state.datagrams.first_key_value().is_none_or(|((first, _), _)| due < *first) {
            self.0.changed.notify_one();
        }
        state.memory_bytes += datagram.memory_bytes();
        state.added += 1;
        let key = (due, state.added);
        state.datagrams.insert(key, datagram);
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.0.lock().datagrams.len()
    }
}

impl Drop for DelayQueue {
    fn drop(&mut self) {
        self.0.lock().is_closed = true;
        self.0.changed.notify_one();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until a datagram is due, and removes it. Returns `None` once the queue is dropped.
    fn wait_for_due(&self) -> Option<Datagram> {
        let mut state = self.lock();
        while !state.is_closed {
            let wait = state.datagrams.first_key_value().map(|((due, _), _)| *due - Instant::now());
            state = match wait {
                None => self.changed.wait(state).unwrap_or_else(PoisonError::into_inner),
                Some(wait) if wait.is_zero() => {
                    let (_, datagram) = state.datagrams.pop_first()?;
                    state.memory_bytes -= datagram.memory_bytes();
                    return Some(datagram);
                }
                Some(wait) => {
                    self.changed.wait_timeout(state, wait).unwrap_or_else(PoisonError::into_inner).0
                }
            };
        }
        None
    }
}
