//! A connection of this node, as those who serve many see it.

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

/// A connection.
pub(crate) struct SessionEntry {
    pub(crate) id: u64,
    pub(crate) mailbox: MailboxKey,
    pub(crate) key_id: u64,
    pub(crate) window: DeliveryWindow,
    pub(crate) connected_ms: u64,
    /// Whose it is, while messages are followed.
    pub(crate) device: Option<Box<DeviceId>>,
    pub(crate) sink: Arc<dyn PushSink>,
    pub(crate) subscriber: Arc<ShardSubscriber>,
    pub(crate) state: Mutex<SessionState>,
    /// What waits for a content that is being fetched; `None` where nothing does.
    pub(crate) push_queue: Mutex<Option<VecDeque<Push>>>,
    /// It was told to close, or is gone: nothing is pushed to it.
    pub(crate) is_closed: AtomicBool,
    /// Its API key ended: nothing is taken from it.
    pub(crate) is_revoked: AtomicBool,
    /// Whether whom its device writes to is to be noted: what its last subscription told.
    pub(crate) auto_approves_contacts: AtomicBool,
}

impl SessionEntry {
    /// Works on what is known of the connection. Tasks that serve many connections do: where the work
    /// panics, this connection is told to close, and nobody else notices.
    pub(crate) fn with_state<R: Default>(&self, f: impl FnOnce(&mut SessionState) -> R) -> R {
        let mut state = self.state.lock();
        let result = catch_unwind(AssertUnwindSafe(|| f(&mut state)));
        result.unwrap_or_else(|_panic| {
            tracing::error!("work for a connection panicked; this is a defect");
            ::metrics::counter!(metrics::SESSION_PANICS_TOTAL).increment(1);
            *state = SessionState::default();
            drop(state);
            let close = || self.sink.push(Push::Close(CloseReason::TryAgainLater));
            // Its queue may be what panics: then the connection ends by its own time-outs.
            let _ = catch_unwind(AssertUnwindSafe(close));
            R::default()
        })
    }

    /// Whether it was told to close, or is gone.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// Gives the window back for messages that went out to the client, or are not pushed.
    pub(crate) fn on_written(&self, items: &[MessagePosition]) {
        if self.with_state(|state| state.written(items)) {
            self.subscriber.mark_dirty(self.id);
        }
    }

    /// The connection refused a push. One that is patient is offered it again once it goes on.
    pub(crate) fn on_push_rejected(&self, state: &mut SessionState, push: &Push) -> Result<(), ()> {
        if !self.sink.supports_backpressure() {
            return Err(());
        }
        state.on_push_rejected(push);
        Ok(())
    }

    /// The number of its subscription.
    pub(crate) fn generation(&self) -> u32 {
        self.with_state(|state| state.generation())
    }

    /// Begins a request to subscribe; the core fills in the rest.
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

    /// A connection whose queue panics at messages, and notes that it was told to close.
    #[derive(Default)]
    struct PanickingSink(Mutex<Option<CloseReason>>);

    impl PushSink for PanickingSink {
        fn push(&self, push: Push) -> Result<(), Push> {
            let Push::Close(reason) = push else { panic!("a defect of one connection") };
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
        assert_eq!(entry.generation(), 0, "others may go on asking");
    }
}
