//! The inputs and outputs of a mailbox actor.
//!
//! The serializable types are part of the node-to-node relay protocol, so their encoding must not
//! change.

use std::sync::Arc;

use heliograph_cluster_api::{AckItem, DeliveryWindow};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::{
    Fence,
    machine::{RemovalReason, SubscriptionId, SubscriptionResume},
    model::{Message, Priority},
};

/// Typical size of an encoded message without its content. Buffers reserve this much for each
/// message.
pub(crate) const MESSAGE_FIELDS_BYTES: usize = 128;

/// A message's position in its mailbox: its priority and sequence number.
pub(crate) type MessagePosition = (Priority, u64);

/// An event for a mailbox actor.
pub(crate) enum MailboxEvent {
    /// A message was accepted into the mailbox.
    Enqueued(Arc<Message>),
    /// The messages at these positions were removed from the mailbox.
    Removed(Vec<MessagePosition>),
    /// A connection subscribes to the mailbox.
    Subscribe {
        /// Identifies the connection by its node and its session id.
        id: SubscriptionId,
        /// The subscription's generation, which increases each time the connection resubscribes.
        generation: u32,
        /// Time at which the client connected, in milliseconds since the Unix epoch.
        connected_ms: u64,
        /// The limit on messages that are pushed to the connection but not yet written to its
        /// socket.
        window: DeliveryWindow,
        /// The messages that the connection has already received, which the mailbox actor need not
        /// push again.
        resume: SubscriptionResume,
    },
    /// A connection closed or its subscription ended.
    Unsubscribe(SubscriptionId),
    /// A connection reports which messages it has written to its socket, and which messages its
    /// client has acknowledged.
    Update {
        /// The node and session id of the connection.
        id: SubscriptionId,
        /// The subscription's generation, which increases each time the connection resubscribes.
        generation: u32,
        /// Messages written to the client's socket.
        written: Vec<MessagePosition>,
        /// Messages that the device acknowledged.
        acked: Vec<MessagePosition>,
        /// Channel for the actor's reply: the mailbox positions of the acknowledged messages. The
        /// caller must commit these acknowledgements through Raft. The reply is
        /// [`UpdateResult::Unknown`] if the subscription does not exist.
        reply: oneshot::Sender<Result<Vec<MessagePosition>, UpdateResult>>,
    },
    /// A REST client reads pending messages.
    Fetch(PendingFetch),
    /// Looks up the mailbox positions of the messages that a REST client has acknowledged.
    Resolve {
        /// The message ids or sequence numbers that the client acknowledged.
        items: Vec<AckItem>,
        /// Channel for the actor's reply: the mailbox positions of the acknowledged messages. The
        /// caller must commit these acknowledgements through Raft.
        reply: oneshot::Sender<Vec<MessagePosition>>,
    },
    /// Asks whether a message in this mailbox was delivered, on behalf of the message's sender.
    IsDelivered {
        /// The message's position in the mailbox.
        position: MessagePosition,
        /// Channel for the actor's reply, which is `true` if the message was delivered but not yet
        /// acknowledged.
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

/// The leader's response to a connection's delivery report. The report lists the messages that were
/// written to the socket and the messages that the client acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum UpdateResult {
    /// The leader recorded the connection's report, and a quorum has persisted the reported
    /// acknowledgements.
    Confirmed,
    /// The leader recorded which messages the connection wrote to its socket, but the reported
    /// acknowledgements may not have been committed.
    Unconfirmed,
    /// The leader has no such subscription.
    Unknown,
}

/// A numbered delivery from a mailbox actor to one connection.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Deliver {
    /// The connection's session id, which is unique on its node.
    pub(crate) session_id: u64,
    /// The subscription's generation, which increases each time the connection resubscribes.
    pub(crate) generation: u32,
    /// Counts the deliveries (batches of messages) sent for this subscription, starting at 1. A gap
    /// in the numbers shows that a delivery was lost.
    pub(crate) delivery_no: u64,
    /// The shard and term of the leader that sent the delivery.
    pub(crate) fence: Fence,
    /// The number of pending messages that the leader has pushed to this connection.
    pub(crate) unacknowledged: u32,
    /// The delivered messages or skipped range.
    pub(crate) payload: DeliveryPayload,
}

/// The content of a delivery to a connection.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum DeliveryPayload {
    /// Messages, in delivery order.
    Messages(Vec<Arc<Message>>),
    /// A range of sequence numbers that will never be delivered.
    Skipped {
        /// The priority that the sequence numbers belong to.
        priority: Priority,
        /// First skipped sequence number.
        from: u64,
        /// Last skipped sequence number, inclusive.
        to: u64,
        /// The reason that the messages were removed.
        reason: RemovalReason,
    },
}
