//! The handle of a mailbox: its bounded inbox, and its saved state while it has no actor.

use std::{
    collections::VecDeque,
    future::poll_fn,
    sync::Arc,
    task::{Poll, Waker},
};

use parking_lot::Mutex;
use ractor::ActorRef;

use super::event::{Deliver, MailboxEvent};
use crate::{
    Fence, ShardHandle,
    machine::{PassivatedDelivery, SubscriptionId},
    model::{DeviceId, MailboxKey, MessageId},
};

/// Inbox capacity: enough for 2 full Raft entries that are all for one mailbox.
///
/// On overflow, the actor is stopped. Its connections resubscribe, and a new actor reads the
/// mailbox from storage.
const MAX_INBOX_EVENTS: usize = 8192;
/// Maximum number of events handled per check of the leader lease.
const MAX_BATCH_EVENTS: usize = 128;
/// Largest event buffer that is reused between batches. Most batches have 1 or 2 events, so reuse
/// avoids an allocation per batch.
const MAX_RETAINED_CAPACITY: usize = 4;
/// Maximum number of removal events that are queued without waking the actor. They are handled with
/// the next event or idle check.
pub(crate) const MAX_DEFERRED_EVENTS: usize = 32;

/// The services that a mailbox actor needs from its node.
pub(crate) trait MailboxHost: Send + Sync + 'static {
    /// Sends a delivery to the connection's node.
    fn deliver(&self, id: SubscriptionId, deliver: Deliver);
    /// Closes a connection that was evicted because its device has too many connections.
    fn on_subscription_dropped(&self, id: SubscriptionId, generation: u32);
    /// Called when the actor stops because its mailbox has no subscribers or long polls left.
    fn on_stopped(&self, handle: &Arc<MailboxHandle>);
    /// Returns the lookup fingerprint for a recipient and message id, or `None` before the cluster
    /// is formed.
    fn fingerprint(&self, recipient: &DeviceId, id: &MessageId) -> Option<u128>;
    /// Starts an actor for a passivated mailbox that received an event.
    fn activate(&self, handle: &Arc<MailboxHandle>, passivated: Box<PassivatedMailbox>);
}

/// The only ractor message of a mailbox actor. Starts the event loop once the actor is attached to
/// its inbox.
pub(crate) struct Run;

/// A subscription's generation and the number of its last delivery.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SubscriptionCursor {
    pub(crate) generation: u32,
    pub(crate) delivery_no: u64,
}

/// The saved state of an idle mailbox that has subscribers but no actor.
///
/// An actor takes about 20 times as much memory as the saved state. The mailbox's next event starts
/// a new actor from that state.
pub(crate) struct PassivatedMailbox {
    pub(crate) shard: ShardHandle,
    pub(crate) host: Arc<dyn MailboxHost>,
    pub(crate) delivery: PassivatedDelivery,
    pub(crate) subscriptions: Box<[(SubscriptionId, SubscriptionCursor)]>,
}

impl PassivatedMailbox {
    /// Starts an actor that resumes from this saved state.
    pub(crate) fn activate(self: Box<Self>, handle: &Arc<MailboxHandle>) {
        let host = Arc::clone(&self.host);
        host.activate(handle, self);
    }
}

/// The reason that a mailbox's inbox rejected an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrySendError {
    /// The actor has stopped or is stopping. A retry may reach a new actor.
    Closed,
    /// The inbox is full.
    Full,
}

/// Whether a message removal wakes the mailbox actor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RemovalPolicy {
    /// Wakes the actor, because the removal may free window space for queued messages.
    #[default]
    Wake,
    /// Queues the removal until the next event, because the actor has nothing to push. This is the
    /// common case and saves a wakeup per message.
    Defer,
}

#[derive(Default)]
struct Inbox {
    events: VecDeque<MailboxEvent>,
    is_closed: bool,
    /// Whether the actor is processing events or has already been woken.
    is_awake: bool,
    /// Whether a message removal wakes the actor.
    removal_policy: RemovalPolicy,
    actor: Option<ActorRef<Run>>,
    /// The actor's waker, set while the actor waits for events.
    waker: Option<Waker>,
    /// The mailbox's saved state while it has no actor. The next event starts a new actor.
    passivated: Option<Box<PassivatedMailbox>>,
}

/// A handle for sending events to a mailbox actor.
pub(crate) struct MailboxHandle {
    pub(crate) mailbox: MailboxKey,
    /// The shard and leader term in which the mailbox was opened.
    pub(crate) fence: Fence,
    inbox: Mutex<Inbox>,
}

impl MailboxHandle {
    pub(crate) fn new(mailbox: MailboxKey, fence: Fence) -> Self {
        Self { mailbox, fence, inbox: Mutex::default() }
    }

    /// Attaches a newly spawned actor to this handle and starts its event loop.
    pub(crate) fn attach(&self, actor: ActorRef<Run>) {
        let mut inbox = self.inbox.lock();
        if inbox.is_closed {
            actor.stop(None);
            return;
        }
        inbox.is_awake = true;
        // The cast fails if the actor has already stopped. The supervisor then notifies the
        // registry.
        let _ = actor.cast(Run);
        inbox.actor = Some(actor);
    }

    /// Queues an event, and reactivates the mailbox if it is passivated. On failure, returns the
    /// event with the error.
    pub(crate) fn try_send(
        self: &Arc<Self>,
        event: MailboxEvent,
    ) -> Result<(), (TrySendError, Box<MailboxEvent>)> {
        let mut inbox = self.inbox.lock();
        if inbox.is_closed {
            return Err((TrySendError::Closed, Box::new(event)));
        }
        if inbox.events.len() >= MAX_INBOX_EVENTS {
            return Err((TrySendError::Full, Box::new(event)));
        }
        let is_deferred = matches!(event, MailboxEvent::Removed { .. })
            && inbox.removal_policy == RemovalPolicy::Defer
            && inbox.passivated.is_none()
            && inbox.events.len() < MAX_DEFERRED_EVENTS;
        inbox.events.push_back(event);
        if !inbox.is_awake && !is_deferred {
            inbox.is_awake = true;
            inbox.wake();
        }
        // Events that arrive before the new actor is attached wait in the inbox.
        let passivated = inbox.passivated.take();
        drop(inbox);
        if let Some(passivated) = passivated {
            passivated.activate(self);
        }
        Ok(())
    }

    /// Closes the inbox and stops the actor. Queued events are dropped without a reply.
    pub(crate) fn close(&self) {
        let mut inbox = self.inbox.lock();
        inbox.is_closed = true;
        inbox.events.clear();
        inbox.passivated = None;
        inbox.wake();
        if let Some(actor) = inbox.actor.take() {
            actor.stop(None);
        }
    }

    /// Returns `true` if the mailbox is passivated.
    #[cfg(test)]
    pub(crate) fn is_passivated(&self) -> bool {
        self.inbox.lock().passivated.is_some()
    }

    /// Returns the number of events in the inbox.
    #[cfg(test)]
    pub(crate) fn queued_events(&self) -> usize {
        self.inbox.lock().events.len()
    }

    /// Returns the actor's id, or `None` if no actor is attached.
    pub(crate) fn actor_id(&self) -> Option<ractor::ActorId> {
        self.inbox.lock().actor.as_ref().map(|actor| actor.get_id())
    }

    /// Waits until the actor has events to process. Returns `false` if the inbox is closed.
    pub(crate) async fn wait_for_work(&self) -> bool {
        poll_fn(|cx| {
            let mut inbox = self.inbox.lock();
            if inbox.is_closed || inbox.is_awake {
                return Poll::Ready(!inbox.is_closed);
            }
            inbox.waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await
    }

    /// Removes and returns the next batch of events from the inbox.
    pub(crate) fn take_batch(&self) -> VecDeque<MailboxEvent> {
        let mut inbox = self.inbox.lock();
        let count = inbox.events.len().min(MAX_BATCH_EVENTS);
        let remaining = inbox.events.split_off(count);
        std::mem::replace(&mut inbox.events, remaining)
    }

    /// Completes a batch of events. The actor stays awake if more events are queued. `buffer` is
    /// the emptied batch, whose allocation may be reused.
    pub(crate) fn finish_batch(
        &self,
        buffer: VecDeque<MailboxEvent>,
        removal_policy: RemovalPolicy,
    ) {
        let mut inbox = self.inbox.lock();
        if inbox.events.is_empty() && buffer.capacity() <= MAX_RETAINED_CAPACITY {
            inbox.events = buffer;
        }
        inbox.removal_policy = removal_policy;
        inbox.is_awake = !inbox.events.is_empty();
    }

    /// Stores the mailbox's state and detaches its actor. Returns `false` if the inbox is closed or
    /// a new event has arrived.
    pub(crate) fn passivate(&self, passivated: PassivatedMailbox) -> bool {
        let mut inbox = self.inbox.lock();
        if inbox.is_closed || inbox.is_awake || !inbox.events.is_empty() {
            return false;
        }
        inbox.passivated = Some(Box::new(passivated));
        (inbox.actor, inbox.waker, inbox.events) = Default::default();
        true
    }

    /// Closes the inbox if it is empty. Returns `true` if the inbox is closed.
    pub(crate) fn close_if_empty(&self) -> bool {
        let mut inbox = self.inbox.lock();
        inbox.is_closed |= inbox.events.is_empty();
        inbox.is_closed
    }
}

impl Inbox {
    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}
