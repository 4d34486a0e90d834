//! The state machine that delivers one mailbox's messages to its subscribed connections.
//!
//! While a client is connected, a task on the shard's leader (the mailbox actor) owns a
//! [`DeliveryState`]. The task passes in events ([`DeliveryInput`]) and performs the returned
//! actions ([`DeliveryOutput`]). The state machine guarantees the following:
//!
//! - Only the newest subscription receives messages. It starts at the oldest pending message, so it
//!   also receives messages that were already sent to older subscriptions. When the newest
//!   subscription ends, the previous one continues. No message is lost, because messages stay
//!   pending until they are acknowledged.
//! - A subscription receives higher priorities first. Within a priority, sequence numbers ascend
//!   and never repeat. A [`DeliveryOutput::Skipped`] reports messages that will never arrive.
//! - The connection's flow control window limits how many pushed messages may wait to be written to
//!   the socket. [`DeliveryLimits::max_unacknowledged`] limits how many may wait for an
//!   acknowledgement.
//! - A message can be acknowledged only after it was pushed to the device or returned over REST.
//!   A message that is older than the record of such offers counts as offered.
//!
//! This file defines the state, inputs and outputs. The rules are in `dispatch`.

mod ack_lookup;
mod dispatch;
#[cfg(test)]
mod model_tests;
mod passivation;
mod queue_cursor;
mod subscription;

use std::{collections::BTreeMap, sync::Arc};

use ack_lookup::OfferedMessages;
use heliograph_cluster_api::DeliveryWindow;
pub use passivation::PassivatedDelivery;
use queue_cursor::QueueCursor;
use smart_default::SmartDefault;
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, SmartDefault)]
pub struct DeliveryLimits {
    /// Maximum number of unacknowledged messages per subscription.
    ///
    /// Apps leave messages unacknowledged that they cannot read, so a stranger who could reach this
    /// limit would stop all delivery. The default of 32,768 exceeds the default mailbox quota, and
    /// one sender's default share of the largest mailbox.
    #[default(32_768)]
    pub max_unacknowledged: usize,
    /// Maximum number of messages in one read from storage.
    ///
    /// The default of 128 is 1/8 of a connection's flow control window. This limit matters only for
    /// small messages, because reads of larger messages reach `max_read_bytes` first.
    #[default(128)]
    pub max_read_messages: usize,
    /// Maximum number of bytes in one storage read. The default of 1 MiB holds at least 16 messages
    /// of the largest size that is stored directly in a row.
    #[default(1024 * 1024)]
    pub max_read_bytes: usize,
    /// Maximum number of subscriptions per mailbox, above which the oldest is evicted. The default
    /// of 16 leaves room for stale connections of a device that is switching networks.
    #[default(16)]
    pub max_subscriptions: usize,
    /// Maximum number of delivered messages that are remembered, so that the client can acknowledge
    /// them by message id. This covers both pushed messages and messages returned over REST. The
    /// limit is never reached if it is larger than the mailbox's message quota.
    #[default(16_384)]
    pub max_offers: usize,
}

/// The messages that a connection has already received. The connection reports them when it
/// subscribes again after a leader change. All lists are empty for a new connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SubscriptionResume {
    /// Messages pushed but not yet written to the socket, as (priority, sequence number, content
    /// bytes).
    pub in_flight: Vec<(Priority, u64, u32)>,
    /// Messages written to the socket, whose acknowledgement the shard has not confirmed.
    pub delivered: Vec<(Priority, u64)>,
}

/// An event passed to [`DeliveryState::handle`].
#[derive(Clone, Debug)]
pub enum DeliveryInput {
    /// A message was accepted (`Effect::Enqueued`).
    Enqueued(Arc<Message>),
    /// The messages at these positions were removed from the mailbox (`Effect::Removed`).
    Removed(Vec<(Priority, u64)>),
    /// The result of a [`DeliveryOutput::Read`].
    ReadCompleted {
        /// The priority that was read.
        priority: Priority,
        /// The result of the storage read: the pending messages, and the sequence numbers of
        /// messages that expired or were canceled.
        page: QueuePage,
    },
    /// A connection subscribed. Subscribing again replaces the connection's previous state.
    Subscribe {
        /// The connection's subscription id.
        id: SubscriptionId,
        /// Time at which the connection opened, in milliseconds since the Unix epoch. If a mailbox
        /// has several connections, only the newest one receives messages.
        connected_ms: u64,
        /// The connection's flow control window.
        window: DeliveryWindow,
        /// The messages that the connection already received before it subscribed again. They are
        /// not pushed a second time. All must be pending, because only a removal frees them.
        resume: SubscriptionResume,
    },
    /// A connection closed or unsubscribed.
    Unsubscribe(SubscriptionId),
    /// A connection has written messages to its socket. This frees space in the connection's flow
    /// control window, so more messages can be pushed.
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
}

/// An action that the task in charge of a mailbox must perform. The task must perform the actions
/// in the order in which they are returned.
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
    /// Read messages from storage. This is always the last action, and the next input must be its
    /// result, as [`DeliveryInput::ReadCompleted`].
    Read {
        /// The priority to read.
        priority: Priority,
        /// The first sequence number to read.
        from: u64,
        /// Maximum number of messages to read.
        limit: usize,
        /// Maximum number of bytes to read. The first message is returned even if it is larger.
        max_bytes: usize,
    },
    /// Propose `Command::Acknowledge` for these positions, which were pushed to the connection that
    /// acknowledged them. The connection receives a confirmation once the command is applied.
    Acknowledge(Vec<(Priority, u64)>),
    /// Close the connection of this subscription. It was evicted as the oldest because the mailbox
    /// has too many subscriptions.
    Evicted(SubscriptionId),
}

/// The delivery state of one mailbox. It holds the subscribed connections, the delivery position,
/// and the list of messages that the device was given but has not acknowledged.
#[derive(Debug)]
pub struct DeliveryState {
    limits: DeliveryLimits,
    /// The time on the shard's clock at which `offers` began to record all messages that are given
    /// to the device. A message that was accepted earlier may have been given to the device without
    /// being recorded.
    offers_complete_since_ms: u64,
    /// One cursor per priority level, for the connection that currently receives messages.
    queues: [QueueCursor; PRIORITY_COUNT],
    subscriptions: BTreeMap<SubscriptionId, Subscription>,
    active: Option<SubscriptionId>,
    offers: OfferedMessages,
}
