//! Per-connection state that is shared with the session manager and the shard subscriber.

use std::{
    collections::VecDeque,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use heliograph_cluster_api::{CloseReason, DeliveryWindow, Push, PushSink};
use parking_lot::Mutex;

use super::{shard_subscriber::ShardSubscriber, state::SessionState};
use crate::{
    metrics,
    model::{DeviceId, MailboxKey},
    relay::wire::{MessagePosition, SubscribeEntry},
};

/// The shared state of one client connection.
pub(crate) struct SessionEntry {
    pub(crate) id: u64,
    pub(crate) mailbox: MailboxKey,
    pub(crate) key_id: u64,
    pub(crate) window: DeliveryWindow,
    pub(crate) connected_ms: u64,
    /// The connection's device id. Set only if message tracing is enabled.
    pub(crate) device: Option<Box<DeviceId>>,
    pub(crate) sink: Arc<dyn PushSink>,
    pub(crate) subscriber: Arc<ShardSubscriber>,
    pub(crate) state: Mutex<SessionState>,
    /// Pushes that wait for a blob fetch. `None` if no fetch is in progress.
    pub(crate) push_queue: Mutex<Option<VecDeque<Push>>>,
    /// Whether the connection is closing or closed. Nothing more is pushed to a closed connection.
    pub(crate) is_closed: AtomicBool,
    /// Whether the connection's API key was revoked. Its sends and acknowledgements are then
    /// rejected.
    pub(crate) is_revoked: AtomicBool,
    /// Whether the recipients of this device's messages are recorded as contacts. Updated on each
    /// subscription.
    pub(crate) auto_approves_contacts: AtomicBool,
}

impl SessionEntry {
    /// Runs `f` on the session's state.
    ///
    /// If `f` panics, only this connection is closed. The calling task, which may serve many
    /// connections, keeps running.
    pub(crate) fn with_state<R: Default>(&self, f: impl FnOnce(&mut SessionState) -> R) -> R {
        let mut state = self.state.lock();
        let result = catch_unwind(AssertUnwindSafe(|| f(&mut state)));
        result.unwrap_or_else(|_panic| {
            tracing::error!("session handler panicked, closing the connection (this is a bug)");
            ::metrics::counter!(metrics::SESSION_PANICS_TOTAL).increment(1);
            *state = SessionState::default();
            drop(state);
            let close = || self.sink.push(Push::Close(CloseReason::TryAgainLater));
            // The sink itself may be the source of the panic. In that case, the connection's own
            // timeouts close it.
            let _ = catch_unwind(AssertUnwindSafe(close));
            R::default()
        })
    }

    /// Returns `true` if the connection is closing or closed.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// Frees the flow control window for messages that were written to the client or skipped.
    pub(crate) fn on_written(&self, items: &[MessagePosition]) {
        if self.with_state(|state| state.written(items)) {
            self.subscriber.mark_dirty(self.id);
        }
    }

    /// Handles a push that the connection rejected. If the connection supports backpressure, the
    /// push is redelivered when it resumes. Otherwise returns an error.
    pub(crate) fn on_push_rejected(&self, state: &mut SessionState, push: &Push) -> Result<(), ()> {
        if !self.sink.supports_backpressure() {
            return Err(());
        }
        state.on_push_rejected(push);
        Ok(())
    }

    /// Returns the generation of the session's current subscription.
    pub(crate) fn generation(&self) -> u32 {
        self.with_state(|state| state.generation())
    }

    /// Returns a partial subscribe entry. `SessionState::subscribe` fills in the generation and the
    /// message lists.
    pub(crate) fn subscribe_entry(&self) -> SubscribeEntry {
        SubscribeEntry {
            session_id: self.id,
            generation: 0,
            mailbox: self.mailbox,
            key_id: self.key_id,
            connected_ms: self.connected_ms,
            window: self.window,
            in_flight: Vec::new(),
            delivered: Vec::new(),
            unconfirmed: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ShardId;

    /// A sink that records a close and panics on any other push.
    #[derive(Default)]
    struct PanickingSink(Mutex<Option<CloseReason>>);

    impl PushSink for PanickingSink {
        fn push(&self, push: Push) -> Result<(), Push> {
            let Push::Close(reason) = push else { panic!("simulated bug in one connection") };
            *self.0.lock() = Some(reason);
            Ok(())
        }
    }

    #[test]
    fn panic_in_one_session_closes_only_that_session() {
        let sink = Arc::new(PanickingSink::default());
        let entry = SessionEntry {
            id: 1,
            mailbox: MailboxKey([0; 16]),
            key_id: 1,
            window: DeliveryWindow { messages: 1, bytes: 1 },
            connected_ms: 0,
            device: None,
            sink: Arc::clone(&sink) as _,
            subscriber: Arc::new(ShardSubscriber::new(ShardId(1))),
            state: Mutex::default(),
            push_queue: Mutex::default(),
            is_closed: false.into(),
            is_revoked: false.into(),
            auto_approves_contacts: false.into(),
        };
        assert_eq!(entry.with_state(|state| state.received()), 0);
        let pushed = entry.with_state(|_| Some(entry.sink.push(Push::Messages(Vec::new()))));
        assert!(pushed.is_none());
        assert_eq!(*sink.0.lock(), Some(CloseReason::TryAgainLater));
        assert_eq!(entry.generation(), 0, "the session state should remain usable after a panic");
    }
}
