//! The delivery state machine of a mailbox.
//!
//! The mailbox actor on the shard's leader owns a [`DeliveryState`] while a client is listening.
//! The actor passes in events ([`DeliveryInput`]) and performs the returned actions
//! ([`DeliveryOutput`]). The state machine guarantees the following:
//!
//! - Only the newest subscription is served. It starts at the oldest pending message, so it also
//!   receives the messages in flight to older subscriptions. When it ends, the previous
//!   subscription resumes. Unacknowledged messages stay pending, so none are lost.
//! - A subscription receives higher priorities first. Within a priority, sequence numbers ascend
//!   and never repeat. A [`DeliveryOutput::Skipped`] takes the place of messages that will never
//!   arrive.
//! - Messages pushed but not yet written are limited by the connection's window. Messages pushed
//!   but not yet acknowledged are limited by [`DeliveryLimits::max_unacknowledged`].
//! - A message can be acknowledged only after it was offered (pushed, or returned over REST).
//!
//! This file defines the state, inputs and outputs. The rules are in `push_and_redeliver`.

mod ack_lookup;
#[cfg(test)]
mod model_tests;
mod passivation;
mod priority_queue;
mod push_and_redeliver;
mod subscription;

use std::{collections::BTreeMap, sync::Arc};

use ack_lookup::OfferedMessages;
use heliograph_cluster_api::DeliveryWindow;
pub use passivation::PassivatedDelivery;
use priority_queue::PriorityQueue;
use subscription::Subscription;

use super::{QueuePage, RemovalReason};
use crate::model::{Message, PRIORITY_COUNT, Priority};

/// The cluster-wide unique id of a connection's subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubscriptionId {
    /// The node that holds the connection.
    pub node: u16,
    /// A number that identifies the connection on its node.
    pub number: u64,
}

/// Limits that a [`DeliveryState`] enforces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryLimits {
    /// Maximum number of unacknowledged messages per subscription. At about 50 ms from push to
    /// committed acknowledgement, the default of 2,048 allows 40,000 messages per second, more than
    /// a shard can accept.
    pub max_unacknowledged: usize,
    /// Maximum number of messages in one storage read, and in the read-ahead buffer of each
    /// priority.
    ///
    /// The default of 128 is 1/8 of a connection's flow control window. It matters only for small
    /// messages, because larger messages reach `max_read_bytes` first.
    pub max_read_messages: usize,
    /// Maximum number of bytes in one storage read, and in the read-ahead buffer of each priority.
    /// The default of 1 MiB holds at least 16 messages of the largest size that is stored directly
    /// in a row.
    pub max_read_bytes: usize,
    /// Maximum number of subscriptions per mailbox, above which the oldest is evicted. The default
    /// of 16 leaves room for stale connections of a device that is switching networks.
    pub max_subscriptions: usize,
    /// Maximum number of messages that are remembered as pushed or returned over REST, so that the
    /// client can acknowledge them by message id. If this limit is larger than the mailbox's
    /// message quota, it is never reached.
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

/// The messages that a connection already has when it resubscribes after a leader change. Empty for
/// a new connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SubscriptionResume {
    /// Messages pushed but not yet written to the socket, as (priority, sequence number, content
    /// bytes).
    pub in_flight: Vec<(Priority, u64, u32)>,
    /// Messages written to the socket but not yet acknowledged.
    pub delivered: Vec<(Priority, u64)>,
    /// Messages that the device acknowledged, but whose acknowledgement the shard has not yet
    /// confirmed.
    pub unconfirmed: Vec<(Priority, u64)>,
}

/// An event passed to [`DeliveryState::handle`].
#[derive(Clone, Debug)]
pub enum DeliveryInput {
    /// A message was accepted (`Effect::Enqueued`).
    Enqueued(Arc<Message>),
    /// Messages were removed from the mailbox (`Effect::Removed`).
    Removed {
        /// The priority and sequence number of each message.
        items: Vec<(Priority, u64)>,
        /// The reason for the removal.
        reason: RemovalReason,
    },
    /// The result of a [`DeliveryOutput::Read`]. The `queries::read_queue` call must run after the
    /// read was requested.
    ReadCompleted {
        /// The id of the read request.
        read_id: u64,
        /// The priority that was read.
        priority: Priority,
        /// The messages and gaps that the read returned.
        page: QueuePage,
    },
    /// A connection subscribed. Subscribing again replaces the connection's previous state.
    Subscribe {
        /// The connection's subscription id.
        id: SubscriptionId,
        /// Time at which the connection opened, in milliseconds since the Unix epoch. The newest
        /// connection is served.
        connected_ms: u64,
        /// The connection's flow control window.
        window: DeliveryWindow,
        /// The messages that the connection already received before it subscribed again. They are
        /// not pushed a second time.
        resume: SubscriptionResume,
    },
    /// A connection closed or unsubscribed.
    Unsubscribe(SubscriptionId),
    /// A connection wrote messages to its socket, which frees space in its window.
    Written {
        /// The connection's subscription id.
        id: SubscriptionId,
        /// The priority and sequence number of each message.
        items: Vec<(Priority, u64)>,
    },
    /// The device acknowledged messages over a connection.
    Acked {
        /// The connection's subscription id.
        id: SubscriptionId,
        /// The priority and sequence number of each message.
        items: Vec<(Priority, u64)>,
    },
    /// Time has advanced without any other event.
    Tick,
}

/// An action for the mailbox actor. Actions must be performed in the order returned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeliveryOutput {
    /// Send messages to a connection.
    Push {
        /// The connection's subscription id.
        id: SubscriptionId,
        /// The messages to send, in delivery order.
        messages: Vec<Arc<Message>>,
    },
    /// Notify a connection that a range of sequence numbers will never be delivered.
    Skipped {
        /// The connection's subscription id.
        id: SubscriptionId,
        /// The priority of the skipped messages.
        priority: Priority,
        /// The first skipped sequence number.
        from: u64,
        /// The last skipped sequence number (inclusive).
        to: u64,
        /// Whether the skipped messages expired or were canceled.
        reason: RemovalReason,
    },
    /// Read messages from storage and pass the result back as [`DeliveryInput::ReadCompleted`].
    Read {
        /// An id that matches the result to this read request.
        read_id: u64,
        /// The priority to read.
        priority: Priority,
        /// The first sequence number to read.
        from: u64,
        /// Maximum number of messages to read.
        limit: usize,
        /// Maximum number of bytes to read. The first message is returned even if it is larger.
        max_bytes: usize,
    },
    /// Propose `Command::Acknowledge` to the shard, because the device has acknowledged messages.
    /// The connection receives a confirmation once the command is applied.
    Acknowledge {
        /// The connection's subscription id.
        id: SubscriptionId,
        /// The priority and sequence number of each acknowledged message. All of these messages
        /// were pushed to the connection.
        items: Vec<(Priority, u64)>,
    },
    /// Close the connection of this subscription. It was evicted as the oldest because the mailbox
    /// has too many subscriptions.
    Evicted(SubscriptionId),
}

/// The delivery state of one mailbox. It holds the subscribed connections, the messages read ahead
/// from storage, and the list of messages that the device was given but has not acknowledged.
#[derive(Debug)]
pub struct DeliveryState {
    limits: DeliveryLimits,
    /// The time on the shard's clock since which `offers` lists every message that was given to the
    /// device. A message that was accepted before this time may have been given to the device
    /// without being listed.
    offers_complete_since_ms: u64,
    /// Messages read ahead from storage for the connection that currently receives messages. There
    /// is one buffer per priority level.
    queues: [PriorityQueue; PRIORITY_COUNT],
    subscriptions: BTreeMap<SubscriptionId, Subscription>,
    active: Option<SubscriptionId>,
    offers: OfferedMessages,
    last_read_id: u64,
}
