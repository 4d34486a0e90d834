//! The handle of a mailbox actor: its event types and its bounded inbox.

use std::{
    collections::VecDeque,
    future::poll_fn,
    sync::Arc,
    task::{Poll, Waker},
};

use heliograph_cluster_api::{AckItem, DeliveryWindow};
use parking_lot::Mutex;
use ractor::ActorRef;
use tokio::sync::oneshot;

use super::{actor::Run, passivation::PassivatedMailbox};
use crate::{
    Fence,
    machine::{RemovalReason, SubscriptionId, SubscriptionResume},
    model::{MailboxKey, Message},
    relay::wire::{MessagePosition, UpdateResult},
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

/// An event for a mailbox actor.
pub(crate) enum MailboxEvent {
    /// A message was accepted into the mailbox.
    Enqueued(Arc<Message>),
    /// Messages were removed from the mailbox.
    Removed {
        /// Positions of the removed messages.
        items: Vec<MessagePosition>,
        /// The reason that the messages were removed.
        reason: RemovalReason,
    },
    /// A connection subscribes to the mailbox.
    Subscribe {
        /// The node and session id of the connection.
        id: SubscriptionId,
        /// The subscription's generation, which increases each time the connection resubscribes.
        generation: u32,
        /// Time at which the client connected, in milliseconds since the Unix epoch.
        connected_ms: u64,
        /// The connection's flow control window.
        window: DeliveryWindow,
        /// The messages that the connection has already received.
        resume: SubscriptionResume,
    },
    /// A connection closed or its subscription ended.
    Unsubscribe(SubscriptionId),
    /// A connection reports the messages that it wrote and that its client acknowledged.
    Update {
        /// The node and session id of the connection.
        id: SubscriptionId,
        /// The subscription's generation, which increases each time the connection resubscribes.
        generation: u32,
        /// Messages written to the client's socket.
        written: Vec<MessagePosition>,
        /// Messages that the device acknowledged.
        acked: Vec<MessagePosition>,
        /// Receives the acknowledgements to propose, or [`UpdateResult::Unknown`] if the
        /// subscription does not exist.
        reply: oneshot::Sender<Result<Vec<MessagePosition>, UpdateResult>>,
    },
    /// A REST client reads pending messages.
    Fetch(PendingFetch),
    /// Resolves a REST client's acknowledgement to message positions.
    Resolve {
        /// The message ids or sequence numbers that the client acknowledged.
        items: Vec<AckItem>,
        /// Receives the positions of the messages to acknowledge through Raft.
        reply: oneshot::Sender<Vec<MessagePosition>>,
    },
    /// A sender queries whether its message was delivered.
    IsDelivered {
        /// The message's position in the mailbox.
        position: MessagePosition,
        /// Receives `true` if the message was delivered but not yet acknowledged.
        reply: oneshot::Sender<bool>,
    },
}

/// A REST client's request to read pending messages.
pub(crate) struct PendingFetch {
    /// Maximum number of messages to return.
    pub(crate) limit: usize,
    /// Maximum number of bytes to return. The first message is returned even if it is larger.
    pub(crate) max_bytes: usize,
    /// If set, only messages after this position are returned.
    pub(crate) after: Option<MessagePosition>,
    /// Whether to wait for a message if none is pending.
    pub(crate) mode: FetchMode,
    /// Receives the messages, or `None` if the mailbox already has too many long polls.
    pub(crate) reply: oneshot::Sender<Option<Vec<Arc<Message>>>>,
}

/// Whether a mailbox read waits for a message when none is pending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FetchMode {
    /// The read returns immediately, possibly with no messages.
    Immediate,
    /// The read waits until at least one message is pending.
    LongPoll,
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
