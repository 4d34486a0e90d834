//! Tracks the calls in flight on one connection by request id.

use std::collections::HashMap;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::network::Reply;

/// Table of calls in flight. Its size is bounded by the number of waiting callers.
#[derive(Default)]
pub(crate) struct PendingCalls {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    last_id: u64,
    calls: HashMap<u64, oneshot::Sender<Reply>>,
    closed: bool,
}

impl PendingCalls {
    /// Registers a new call, and returns its request id and a channel receiver for the peer's
    /// reply. The receiver fails if the connection closes. Returns `None` if the connection is
    /// already closed.
    pub(crate) fn register(&self) -> Option<(u64, oneshot::Receiver<Reply>)> {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.state.lock();
        if state.closed {
            return None;
        }
        state.last_id += 1;
        let id = state.last_id;
        state.calls.insert(id, sender);
        Some((id, receiver))
    }

    /// Delivers a reply to its caller. Late, duplicate and unsolicited replies are dropped.
    pub(crate) fn complete(&self, id: u64, reply: Reply) {
        let caller = self.state.lock().calls.remove(&id);
        if let Some(caller) = caller {
            // Ignore a send error, because the caller may have just stopped waiting for the reply.
            let _ = caller.send(reply);
        }
    }

    /// Removes a call whose caller has stopped waiting.
    pub(crate) fn cancel(&self, id: u64) {
        self.state.lock().calls.remove(&id);
    }

    /// Fails all pending calls and rejects new ones.
    pub(crate) fn close(&self) {
        let calls = {
            let mut state = self.state.lock();
            state.closed = true;
            std::mem::take(&mut state.calls)
        };
        drop(calls);
    }
}
