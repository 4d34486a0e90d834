//! A mailbox actor's address: what may happen to it, and the bounded inbox through which it does.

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

/// Events that may wait for the actor. Two full entries of a shard, all for one mailbox; past it
/// the actor ends and its connections subscribe again, which reads the rows anew.
const MAX_INBOX_EVENTS: usize = 8192;
/// Events handled under one look at the licence.
const MAX_BATCH_EVENTS: usize = 128;
/// Room for so many events is kept between batches: most have one or two, and each would allocate.
const MAX_RETAINED_CAPACITY: usize = 4;
/// Events that wait for the next one that matters, or for the actor's look at whether it is idle.
pub(crate) const MAX_DEFERRED_EVENTS: usize = 32;

/// What happens to a mailbox.
pub(crate) enum MailboxEvent {
    /// A message was accepted.
    Enqueued(Arc<Message>),
    /// Messages left.
    Removed {
        /// Which.
        items: Vec<MessagePosition>,
        /// Why.
        reason: RemovalReason,
    },
    /// A connection subscribes.
    Subscribe {
        /// Who.
        id: SubscriptionId,
        /// Which of its subscriptions.
        generation: u32,
        /// When it connected.
        connected_ms: u64,
        /// Its window.
        window: DeliveryWindow,
        /// What it has.
        resume: SubscriptionResume,
    },
    /// A connection is gone.
    Unsubscribe(SubscriptionId),
    /// A connection wrote and acknowledged messages. The answer is what to acknowledge.
    Update {
        /// Who.
        id: SubscriptionId,
        /// Which of its subscriptions.
        generation: u32,
        /// Written.
        written: Vec<MessagePosition>,
        /// Acknowledged.
        acked: Vec<MessagePosition>,
        /// What of it may be proposed, or [`UpdateResult::Unknown`].
        reply: oneshot::Sender<Result<Vec<MessagePosition>, UpdateResult>>,
    },
    /// A REST client reads.
    Fetch(PendingFetch),
    /// A REST client acknowledges. The answer is what that means.
    Resolve {
        /// What it named.
        items: Vec<AckItem>,
        /// What may be proposed.
        reply: oneshot::Sender<Vec<MessagePosition>>,
    },
    /// A sender wants to know whether somebody got its message.
    IsDelivered {
        /// Which message.
        position: MessagePosition,
        /// Whether somebody has it and did not acknowledge it.
        reply: oneshot::Sender<bool>,
    },
}

/// A read over REST.
pub(crate) struct PendingFetch {
    /// At most so many messages.
    pub(crate) limit: usize,
    /// At most so many bytes, but at least one message.
    pub(crate) max_bytes: usize,
    /// Only what comes after this.
    pub(crate) after: Option<MessagePosition>,
    /// Whether to answer only when there is something.
    pub(crate) mode: FetchMode,
    /// The answer; `None` where too many wait already.
    pub(crate) reply: oneshot::Sender<Option<Vec<Arc<Message>>>>,
}

/// Whether a read waits for a first message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FetchMode {
    /// It answers at once.
    Immediate,
    /// It answers when there is something.
    LongPoll,
}

/// Why an event was not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrySendError {
    /// The actor has ended or is ending: there may be a new one.
    Closed,
    /// The inbox is full.
    Full,
}

/// What a mailbox actor does about messages that leave its mailbox.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RemovalPolicy {
    /// It may have something to push then.
    #[default]
    Wake,
    /// It only has to forget them: that can be done with the next event. Nearly every message leaves
    /// so, and would wake an actor for nothing.
    Defer,
}

#[derive(Default)]
struct Inbox {
    events: VecDeque<MailboxEvent>,
    is_closed: bool,
    /// A wake is under way, or the actor works.
    is_awake: bool,
    /// What the actor does about messages that leave.
    removal_policy: RemovalPolicy,
    actor: Option<ActorRef<Run>>,
    /// Of the actor, while it waits.
    waker: Option<Waker>,
    /// What the mailbox is while it has no actor; the next event starts one.
    passivated: Option<Box<PassivatedMailbox>>,
}

/// A mailbox actor's address.
pub(crate) struct MailboxHandle {
    pub(crate) mailbox: MailboxKey,
    /// The licence it was started under.
    pub(crate) fence: Fence,
    inbox: Mutex<Inbox>,
}

impl MailboxHandle {
    pub(crate) fn new(mailbox: MailboxKey, fence: Fence) -> Self {
        Self { mailbox, fence, inbox: Mutex::default() }
    }

    /// Gives the handle its actor, right after that was started.
    pub(crate) fn attach(&self, actor: ActorRef<Run>) {
        let mut inbox = self.inbox.lock();
        if inbox.is_closed {
            actor.stop(None);
            return;
        }
        inbox.is_awake = true;
        // An actor that has ended takes nothing; its supervisor tells the registry.
        let _ = actor.cast(Run);
        inbox.actor = Some(actor);
    }

    /// Puts an event into the inbox, and hands it back when it cannot. A mailbox at rest is woken.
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
        // What comes until the new actor is attached waits in the inbox.
        let passivated = inbox.passivated.take();
        drop(inbox);
        if let Some(passivated) = passivated {
            passivated.activate(self);
        }
        Ok(())
    }

    /// Takes no more events and ends the actor; those who wait for an answer get none.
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

    /// Whether it has no actor and needs none until something happens.
    #[cfg(test)]
    pub(crate) fn is_passivated(&self) -> bool {
        self.inbox.lock().passivated.is_some()
    }

    /// How many events wait in the inbox.
    #[cfg(test)]
    pub(crate) fn queued_events(&self) -> usize {
        self.inbox.lock().events.len()
    }

    /// The actor's id, while it runs.
    pub(crate) fn actor_id(&self) -> Option<ractor::ActorId> {
        self.inbox.lock().actor.as_ref().map(|actor| actor.get_id())
    }

    /// Waits until the actor has something to do; `false` once the inbox is closed.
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

    /// The next batch.
    pub(crate) fn take_batch(&self) -> VecDeque<MailboxEvent> {
        let mut inbox = self.inbox.lock();
        let count = inbox.events.len().min(MAX_BATCH_EVENTS);
        let remaining = inbox.events.split_off(count);
        std::mem::replace(&mut inbox.events, remaining)
    }

    /// After a batch: the actor stays awake if there is more. `spent` is what held it, and may hold the next.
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

    /// Takes what the mailbox is from its actor, which then ends, unless something came meanwhile.
    pub(crate) fn passivate(&self, passivated: PassivatedMailbox) -> bool {
        let mut inbox = self.inbox.lock();
        if inbox.is_closed || inbox.is_awake || !inbox.events.is_empty() {
            return false;
        }
        inbox.passivated = Some(Box::new(passivated));
        (inbox.actor, inbox.waker, inbox.events) = Default::default();
        true
    }

    /// Closes the inbox, unless something came meanwhile.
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
