//! The pure core of a mailbox actor: who gets which message when.
//!
//! The mailbox actor on the shard's leader owns a [`DeliveryState`] while somebody listens. It feeds
//! what happens ([`DeliveryInput`]) and does what comes back ([`DeliveryOutput`]). Promises:
//!
//! - Only the newest subscription is served. When a newer one appears it starts at the oldest
//!   pending message and so takes over what the older has in flight; when it goes, the older goes
//!   on where it was. Nothing is lost with a subscription, since what it had stays pending.
//! - A subscription gets ascending numbers within a priority, a higher priority first, no number
//!   twice, and for numbers that will never come a [`DeliveryOutput::Skipped`] in their place.
//! - At most the window is pushed and not written, at most
//!   [`DeliveryLimits::max_unacknowledged`] pushed and not acknowledged.
//! - An acknowledgement passes only for what was offered.

mod lane;
mod offers;
mod resting;
mod subscription;

use std::{collections::BTreeMap, sync::Arc};

use heliograph_contracts::{AckItem, DeliveryWindow};
use lane::{PriorityQueue, QueueHead};
use offers::OfferedMessages;
pub use resting::PassivatedDelivery;
use subscription::Subscription;

use super::{MailboxCounts, MessageSummary, QueuePage, RemovalReason};
use crate::model::{Message, PRIORITY_COUNT, Priority};

/// A connection's subscription, unique in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubscriptionId {
    /// The node of the connection.
    pub node: u16,
    /// The connection's number on that node.
    pub number: u64,
}

/// The bounds of a [`DeliveryState`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryLimits {
    /// Messages pushed to a subscription and not acknowledged. 2,048 at some 50 ms from push to
    /// committed acknowledgement is 40,000 messages a second, more than a shard takes in.
    pub max_unacknowledged: usize,
    /// Messages a read asks for, and a lane buffers. 128 small ones are an eighth of a window; larger ones
    /// meet `max_read_bytes` first.
    pub max_read_messages: usize,
    /// Bytes a read asks for, and a lane buffers: 1 MiB holds at least 16 of the largest.
    pub max_read_bytes: usize,
    /// Subscriptions of one mailbox; past it the oldest is dropped. 16: a device has one, or a
    /// few half-dead ones while it moves between networks.
    pub max_subscriptions: usize,
    /// Offered numbers remembered for acknowledgements by id. Never reached while it exceeds the
    /// mailbox's limit of pending messages.
    pub max_offers: usize,
}

impl Default for DeliveryLimits {
    fn default() -> Self {
        Self {
            max_unacknowledged: 2048,
            max_read_messages: 128,
            max_read_bytes: 1024 * 1024,
            max_subscriptions: 16,
            max_offers: 16_384,
        }
    }
}

/// What a connection already has when it subscribes again after a leader change. Empty for a new
/// connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SubscriptionResume {
    /// Pushed to it and not yet written: (priority, number, bytes of content).
    pub in_flight: Vec<(Priority, u64, u32)>,
    /// Written and not acknowledged.
    pub delivered: Vec<(Priority, u64)>,
    /// Acknowledged by the device, not yet confirmed by the shard.
    pub unconfirmed: Vec<(Priority, u64)>,
}

/// What happened.
#[derive(Clone, Debug)]
pub enum DeliveryInput {
    /// A message was accepted (`Effect::Enqueued`).
    Enqueued(Arc<Message>),
    /// Messages left the mailbox (`Effect::Removed`).
    Removed {
        /// Which.
        items: Vec<(Priority, u64)>,
        /// Why.
        reason: RemovalReason,
    },
    /// The answer to [`DeliveryOutput::Read`]: `queries::read_lane`, done after the output was received.
    ReadCompleted {
        /// From the output.
        read_id: u64,
        /// From the output.
        priority: Priority,
        /// The rows.
        page: QueuePage,
    },
    /// A connection subscribes, or subscribes again (which replaces what was known of it).
    Subscribe {
        /// Who.
        id: SubscriptionId,
        /// When it connected, milliseconds since the Unix epoch: the greatest is the newest.
        connected_ms: u64,
        /// Its window.
        window: DeliveryWindow,
        /// What it already has.
        resume: SubscriptionResume,
    },
    /// A connection is gone.
    Unsubscribe(SubscriptionId),
    /// A connection wrote messages to its socket: frees its window.
    Written {
        /// Who.
        id: SubscriptionId,
        /// Which.
        items: Vec<(Priority, u64)>,
    },
    /// A connection's device has messages.
    Acked {
        /// Who.
        id: SubscriptionId,
        /// Which.
        items: Vec<(Priority, u64)>,
    },
    /// Time passed; nothing else happened.
    Tick,
}

/// What the actor has to do, in this order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeliveryOutput {
    /// Send messages to a connection.
    Push {
        /// Who.
        id: SubscriptionId,
        /// In the order of delivery.
        messages: Vec<Arc<Message>>,
    },
    /// Tell a connection that numbers will never come.
    Skipped {
        /// Who.
        id: SubscriptionId,
        /// The priority.
        priority: Priority,
        /// First number.
        from: u64,
        /// Last number.
        to: u64,
        /// Expired or cancelled.
        reason: RemovalReason,
    },
    /// Read rows and answer with [`DeliveryInput::ReadCompleted`].
    Read {
        /// For the answer.
        read_id: u64,
        /// Which priority.
        priority: Priority,
        /// From which number.
        from: u64,
        /// At most so many messages.
        limit: usize,
        /// At most so many bytes, but at least one message.
        max_bytes: usize,
    },
    /// Propose `Command::Acknowledge`. The connection's acknowledgement is confirmed once that is
    /// applied.
    Acknowledge {
        /// Who.
        id: SubscriptionId,
        /// Which; all were offered to it.
        items: Vec<(Priority, u64)>,
    },
    /// Too many subscriptions: this one, the oldest, is forgotten; close its connection.
    Evicted(SubscriptionId),
}

/// See the module.
#[derive(Debug)]
pub struct DeliveryState {
    limits: DeliveryLimits,
    /// Offers of messages accepted at or after this shard time are all in `offers`.
    offers_complete_since_ms: u64,
    /// By priority level; what they buffer is for the active subscription.
    queues: [PriorityQueue; PRIORITY_COUNT],
    subscriptions: BTreeMap<SubscriptionId, Subscription>,
    active: Option<SubscriptionId>,
    offers: OfferedMessages,
    last_read_id: u64,
}

impl DeliveryState {
    /// For a mailbox that holds `counts`, read after this leader's term began. From
    /// `offers_complete_since_ms` on (shard time) every offer to the device went through this value:
    /// messages accepted before may have been offered by someone else.
    pub fn new(
        limits: DeliveryLimits,
        counts: &MailboxCounts,
        offers_complete_since_ms: u64,
    ) -> Self {
        Self {
            limits,
            offers_complete_since_ms,
            queues: std::array::from_fn(|level| PriorityQueue::new(counts.queues[level].next_seq)),
            subscriptions: BTreeMap::new(),
            active: None,
            offers: OfferedMessages::new(limits.max_offers),
            last_read_id: 0,
        }
    }

    /// Takes what happened at shard time `now_ms`; answers what to do.
    pub fn handle(&mut self, input: DeliveryInput, now_ms: u64) -> Vec<DeliveryOutput> {
        let mut outputs = Vec::new();
        match input {
            DeliveryInput::Enqueued(message) => {
                let limits = self.limits;
                self.queue_mut(message.priority).on_enqueued(message, &limits);
            }
            DeliveryInput::Removed { items, reason } => self.on_removed(&items, reason),
            DeliveryInput::ReadCompleted { read_id, priority, page } => {
                self.on_read_completed(read_id, priority, page)
            }
            DeliveryInput::Subscribe { id, connected_ms, window, resume } => {
                self.subscribe(id, connected_ms, window, resume, &mut outputs);
            }
            DeliveryInput::Unsubscribe(id) => {
                self.subscriptions.remove(&id);
                self.select_active();
            }
            DeliveryInput::Written { id, items } => {
                if let Some(subscription) = self.subscriptions.get_mut(&id) {
                    subscription.on_written(&items);
                }
            }
            DeliveryInput::Acked { id, items } => {
                if let Some(subscription) = self.subscriptions.get_mut(&id) {
                    let items = subscription.on_acked(&items);
                    if !items.is_empty() {
                        outputs.push(DeliveryOutput::Acknowledge { id, items });
                    }
                }
            }
            DeliveryInput::Tick => {}
        }
        self.dispatch(now_ms, &mut outputs);
        outputs
    }

    /// Remembers what a REST reader is given, so that it can acknowledge it.
    pub fn record_offers(&mut self, messages: &[Arc<Message>]) {
        for message in messages {
            self.offers.insert(message);
            self.offers.mark_read(message.position());
        }
    }

    /// Finds what an acknowledgement over REST means among the offers. The second list is what is
    /// not known here: look each up (`queries::find_by_id`, `queries::find`) and ask
    /// [`DeliveryState::resolve_untracked_ack`].
    pub fn resolve_acks(&self, items: &[AckItem]) -> (Vec<(Priority, u64)>, Vec<AckItem>) {
        let mut positions = Vec::with_capacity(items.len());
        let mut unknown = Vec::new();
        for item in items {
            let position = match item {
                AckItem::Id(id) => self.offers.by_id(id),
                AckItem::Seq(priority, seq) => {
                    let position = (*priority, *seq);
                    let offered = self.offers.contains(position)
                        || self
                            .subscriptions
                            .values()
                            .any(|subscription| subscription.contains(position));
                    offered.then_some(position)
                }
            };
            match position {
                Some(position) => positions.push(position),
                None => unknown.push(item.clone()),
            }
        }
        (positions, unknown)
    }

    /// Where the message is that an acknowledgement means which is not in the offers, if an earlier leader may have
    /// offered it. A retained message was always offered.
    pub fn resolve_untracked_ack(&self, summary: &MessageSummary) -> Option<(Priority, u64)> {
        let is_older = summary.accepted_ms < self.offers_complete_since_ms;
        (is_older || summary.is_retained).then_some((summary.priority, summary.seq))
    }

    /// Returns whether a subscription has received a message and not yet acknowledged it.
    pub fn is_unacknowledged(&self, id: SubscriptionId, position: (Priority, u64)) -> bool {
        self.subscriptions.get(&id).is_some_and(|subscription| subscription.contains(position))
    }

    /// Whether somebody has this pending message: it was written to a connection, or read over REST.
    pub fn is_delivered(&self, position: (Priority, u64)) -> bool {
        self.offers.is_read(position)
            || self.subscriptions.values().any(|subscription| subscription.has_written(position))
    }

    /// Whether there is something that may be pushed once other messages leave, or places in the
    /// window become free.
    pub fn has_backlog(&self) -> bool {
        !self.queues.iter().all(PriorityQueue::is_idle)
    }

    /// Whether nobody subscribes and nothing is remembered as offered.
    pub fn is_idle(&self) -> bool {
        self.subscriptions.is_empty() && self.offers.is_empty()
    }

    /// The subscription that is served.
    pub fn active(&self) -> Option<SubscriptionId> {
        self.active
    }

    /// How many messages `id` has and did not acknowledge, and how many of them it did not write.
    pub fn outstanding(&self, id: SubscriptionId) -> Option<(usize, usize)> {
        self.subscriptions.get(&id).map(Subscription::outstanding)
    }

    fn queue_mut(&mut self, priority: Priority) -> &mut PriorityQueue {
        &mut self.queues[usize::from(priority.level())]
    }

    fn on_removed(&mut self, items: &[(Priority, u64)], reason: RemovalReason) {
        for &position in items {
            self.offers.remove(position);
            for subscription in self.subscriptions.values_mut() {
                subscription.on_removed(position);
            }
            self.queue_mut(position.0).on_removed(position.1, reason);
        }
    }

    fn on_read_completed(&mut self, read_id: u64, priority: Priority, page: QueuePage) {
        let Some(active) = self.active.and_then(|id| self.subscriptions.get_mut(&id)) else {
            return;
        };
        let queue = &mut self.queues[usize::from(priority.level())];
        if queue.is_current_read(read_id) {
            active.retain_pending(priority, &page);
            queue.on_read_completed(page);
        }
    }

    fn subscribe(
        &mut self,
        id: SubscriptionId,
        connected_ms: u64,
        window: DeliveryWindow,
        resume: SubscriptionResume,
        outputs: &mut Vec<DeliveryOutput>,
    ) {
        if !resume.unconfirmed.is_empty() {
            outputs.push(DeliveryOutput::Acknowledge { id, items: resume.unconfirmed.clone() });
        }
        self.subscriptions.insert(id, Subscription::new(connected_ms, window, resume));
        if self.subscriptions.len() > self.limits.max_subscriptions {
            let oldest = self
                .subscriptions
                .iter()
                .map(|(id, subscription)| (subscription.connected_ms, *id))
                .min();
            if let Some((_, oldest)) = oldest {
                self.subscriptions.remove(&oldest);
                outputs.push(DeliveryOutput::Evicted(oldest));
            }
        }
        // Even where the same one stays active: its cursors start anew.
        self.active = None;
        self.select_active();
    }

    fn newest(&self) -> Option<SubscriptionId> {
        let newest = self
            .subscriptions
            .iter()
            .map(|(id, subscription)| (subscription.connected_ms, *id))
            .max();
        newest.map(|(_, id)| id)
    }

    fn select_active(&mut self) {
        let newest = self.newest();
        if newest == self.active {
            return;
        }
        self.active = newest;
        let next_seq = newest
            .and_then(|id| self.subscriptions.get(&id))
            .map(|subscription| subscription.next_seq);
        for (level, queue) in self.queues.iter_mut().enumerate() {
            queue.restart(next_seq.map(|next_seq| next_seq[level]));
        }
    }

    /// Pushes what may be pushed to the active subscription; asks for the rows it lacks.
    fn dispatch(&mut self, now_ms: u64, outputs: &mut Vec<DeliveryOutput>) {
        let Some(id) = self.active else { return };
        let Some(subscription) = self.subscriptions.get_mut(&id) else { return };
        let mut batch = Vec::new();
        'queues: for priority in Priority::ALL {
            let level = usize::from(priority.level());
            let queue = &mut self.queues[level];
            loop {
                if let Some(position) =
                    queue.front().filter(|position| subscription.contains(*position))
                {
                    queue.pop();
                    subscription.next_seq[level] = position.1 + 1;
                    continue;
                }
                if subscription.is_full(self.limits.max_unacknowledged) {
                    break 'queues;
                }
                match queue.peek(now_ms) {
                    QueueHead::Empty => break,
                    // What is on its way may be of this priority: the lower ones wait.
                    QueueHead::ReadPending => break 'queues,
                    QueueHead::NeedsRead => {
                        self.last_read_id += 1;
                        let from = queue.start_read(self.last_read_id);
                        outputs.extend(take_push(id, &mut batch));
                        outputs.push(DeliveryOutput::Read {
                            read_id: self.last_read_id,
                            priority,
                            from,
                            limit: self.limits.max_read_messages,
                            max_bytes: self.limits.max_read_bytes,
                        });
                        break 'queues;
                    }
                    QueueHead::Skip(gap) => {
                        queue.pop();
                        subscription.next_seq[level] = gap.to + 1;
                        outputs.extend(take_push(id, &mut batch));
                        let (from, to, reason) = (gap.from, gap.to, gap.reason);
                        outputs.push(DeliveryOutput::Skipped { id, priority, from, to, reason });
                    }
                    QueueHead::Message(message) => {
                        let position = message.position();
                        let bytes = message.content_bytes();
                        if !subscription.fits_window(bytes) {
                            break 'queues;
                        }
                        subscription.on_pushed(position, bytes);
                        self.offers.insert(message);
                        batch.push(Arc::clone(message));
                        queue.pop();
                        subscription.next_seq[level] = position.1 + 1;
                    }
                }
            }
        }
        outputs.extend(take_push(id, &mut batch));
    }
}

fn take_push(id: SubscriptionId, batch: &mut Vec<Arc<Message>>) -> Option<DeliveryOutput> {
    let messages = std::mem::take(batch);
    (!messages.is_empty()).then_some(DeliveryOutput::Push { id, messages })
}

#[cfg(test)]
#[path = "delivery_test.rs"]
mod tests;
