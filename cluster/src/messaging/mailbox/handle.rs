//! The handle through which events reach a mailbox actor. It holds the actor's bounded inbox. While
//! the mailbox is idle and has no actor, it also holds the mailbox's saved state.

use std::{collections::VecDeque, sync::Arc};

use parking_lot::Mutex;
use ractor::ActorRef;

use super::{
    event::{Deliver, MailboxEvent},
    idle_budget::IdlePermit,
};
use crate::{
    Fence, ShardHandle,
    machine::{PassivatedDelivery, SubscriptionId},
    model::{DeviceId, MailboxKey, MessageId},
};

/// Maximum number of events in a mailbox actor's inbox. This is enough for 2 full Raft entries
/// whose commands are all for one mailbox.
///
/// If the inbox overflows, the actor is stopped. Its connections resubscribe, and a new actor reads
/// the mailbox from storage.
const MAX_INBOX_EVENTS: usize = 8192;
/// Maximum number of events handled per check of the leader lease.
const MAX_BATCH_EVENTS: usize = 128;
/// Maximum capacity of a buffer that a mailbox actor reuses for its next batch of events. Most
/// batches have 1 or 2 events, so reuse avoids an allocation per batch.
const MAX_RETAINED_CAPACITY: usize = 4;
/// Maximum number of message removal events that are queued without waking the mailbox actor. The
/// actor handles them with its next event, or when its idle timeout expires.
pub(crate) const MAX_DEFERRED_EVENTS: usize = 32;

/// The callbacks through which a mailbox actor uses the rest of its node, for example to send
/// messages to a connection.
pub(crate) trait MailboxHost: Send + Sync + 'static {
    /// Sends a delivery to the connection's node.
    fn deliver(&self, id: SubscriptionId, deliver: Deliver);
    /// Closes a connection whose subscription was ended because its device has too many
    /// connections.
    fn on_subscription_dropped(&self, id: SubscriptionId, generation: u32);
    /// Called when a mailbox actor stops because its mailbox has no subscribers or long polls left.
    fn on_stopped(&self, handle: &Arc<MailboxHandle>);
    /// Returns the keyed hash of a recipient and a message id, by which the shard looks up the
    /// message. Returns `None` if this node is not part of a cluster yet.
    fn fingerprint(&self, recipient: &DeviceId, id: &MessageId) -> Option<u128>;
    /// Starts a new actor from a mailbox's saved state. Called when an idle mailbox without an
    /// actor receives an event.
    fn activate(&self, handle: &Arc<MailboxHandle>, passivated: Box<PassivatedMailbox>);
    /// Returns a permit to keep running without subscribers or long polls, if one is available.
    fn try_stay_idle(&self) -> Option<IdlePermit>;

    /// Called when a mailbox actor fails, which invalidates the mailbox's subscriptions.
    fn on_actor_failed(&self, actor: ractor::ActorId);
}

/// Messages for a mailbox actor.
pub(crate) enum MailboxMessage {
    /// Events are waiting in the inbox. At most one `Wake` is pending at a time, so ractor's
    /// unbounded queue cannot grow.
    Wake,
    /// The idle timeout has elapsed. The actor stops unless it has handled an event since the
    /// previous check.
    CheckIdle,
}

/// Identifies the last delivery that was sent to a connection. `generation` increases each time the
/// connection resubscribes, and `delivery_no` counts the deliveries since then.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SubscriptionCursor {
    pub(crate) generation: u32,
    pub(crate) delivery_no: u64,
}

/// The saved state of an idle mailbox whose actor has stopped although connections are still
/// subscribed.
///
/// A running actor takes about 20 times as much memory as this state. The mailbox's next event
/// starts a new actor from this state.
pub(crate) struct PassivatedMailbox {
    pub(crate) shard: ShardHandle,
    pub(crate) host: Arc<dyn MailboxHost>,
    pub(crate) delivery: PassivatedDelivery,
    pub(crate) subscriptions: Box<[(SubscriptionId, SubscriptionCursor)]>,
}

/// The reason that a mailbox's inbox rejected an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrySendError {
    /// The mailbox actor has stopped or is stopping. Sending the event again may succeed, because a
    /// new actor can be started.
    Closed,
    /// The inbox is full.
    Full,
}

/// Whether the mailbox actor is woken when a message is removed from its mailbox.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RemovalPolicy {
    /// Wakes the mailbox actor when a message is removed from the mailbox. Used while messages are
    /// held back by a connection's flow control limit, because a removal may allow the actor to
    /// push them.
    #[default]
    Wake,
    /// Does not wake the mailbox actor when a message is removed, because the actor has nothing to
    /// push. The actor handles the removal with its next event. This is the common case and saves
    /// one wakeup per message.
    Defer,
}

#[derive(Default)]
struct Inbox {
    events: VecDeque<MailboxEvent>,
    is_closed: bool,
    /// Whether the mailbox actor is processing events or has already been woken.
    is_awake: bool,
    /// Whether the mailbox actor is woken when a message is removed from its mailbox.
    removal_policy: RemovalPolicy,
    actor: Option<ActorRef<MailboxMessage>>,
    /// The saved state of the mailbox, set while the mailbox is idle and has no actor. The next
    /// event starts a new actor from this state.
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

    /// Connects a newly spawned mailbox actor to this inbox and wakes it if events are waiting.
    pub(crate) fn attach(&self, actor: ActorRef<MailboxMessage>) {
        let mut inbox = self.inbox.lock();
        if inbox.is_closed {
            actor.stop(None);
            return;
        }
        inbox.actor = Some(actor);
        if inbox.is_awake {
            inbox.wake();
        }
    }

    /// Queues an event for the mailbox's actor. Starts a new actor if the previous one stopped for
    /// being idle. On failure, returns the event with the error.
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
        let is_deferred = matches!(event, MailboxEvent::Removed(_))
            && inbox.removal_policy == RemovalPolicy::Defer
            && inbox.passivated.is_none()
            && inbox.events.len() < MAX_DEFERRED_EVENTS;
        inbox.events.push_back(event);
        if !inbox.is_awake && !is_deferred {
            inbox.is_awake = true;
            inbox.wake();
        }
        // If the mailbox is idle and has no actor, start one from the saved state. Events that
        // arrive before the new actor runs wait in the inbox.
        let passivated = inbox.passivated.take();
        drop(inbox);
        if let Some(passivated) = passivated {
            Arc::clone(&passivated.host).activate(self, passivated);
        }
        Ok(())
    }

    /// Closes the inbox and stops the actor. Queued events are dropped without a reply.
    pub(crate) fn close(&self) {
        let mut inbox = self.inbox.lock();
        inbox.is_closed = true;
        inbox.events.clear();
        inbox.passivated = None;
        if let Some(actor) = inbox.actor.take() {
            actor.stop(None);
        }
    }

    /// Returns `true` if the mailbox's actor has saved its state and stopped for being idle.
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

    /// Lets the actor process a batch without a `Wake`. Returns `false` if a `Wake` is pending.
    pub(crate) fn try_claim(&self) -> bool {
        !std::mem::replace(&mut self.inbox.lock().is_awake, true)
    }

    /// Removes and returns the next batch of events from the inbox.
    pub(crate) fn take_batch(&self) -> VecDeque<MailboxEvent> {
        let mut inbox = self.inbox.lock();
        let count = inbox.events.len().min(MAX_BATCH_EVENTS);
        let remaining = inbox.events.split_off(count);
        std::mem::replace(&mut inbox.events, remaining)
    }

    /// Called when the mailbox actor has processed a batch of events. Wakes the actor again if more
    /// events are queued. `buffer` is the emptied batch, whose memory may be reused for new events.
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
        if inbox.is_awake {
            inbox.wake();
        }
    }

    /// Saves the state of an idle mailbox in this handle, so that its actor can stop. Returns
    /// `false` and saves nothing if the inbox is closed or a new event has arrived.
    pub(crate) fn passivate(&self, passivated: PassivatedMailbox) -> bool {
        let mut inbox = self.inbox.lock();
        if inbox.is_closed || inbox.is_awake || !inbox.events.is_empty() {
            return false;
        }
        inbox.passivated = Some(Box::new(passivated));
        (inbox.actor, inbox.events) = Default::default();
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
    fn wake(&self) {
        if let Some(actor) = &self.actor {
            // Sending fails if the actor has stopped. The registry then closes this inbox.
            let _ = actor.cast(MailboxMessage::Wake);
        }
    }
}
