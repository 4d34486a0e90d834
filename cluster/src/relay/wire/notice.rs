//! One-way relay messages between nodes.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    Fence,
    machine::RemovalReason,
    model::{MailboxKey, Message, Priority},
    relay::leader::sender_usage::ShardUsageReport,
};

/// A one-way message between nodes. A notice has no response and may be lost.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum RelayNotice {
    /// A delivery from a mailbox actor to a connection.
    Deliver(Deliver),
    /// The leader ended these subscriptions, and their sessions must resubscribe.
    #[serde(rename = "Gone")]
    Unsubscribed {
        /// Session id and generation of each ended subscription.
        subscriptions: Vec<(u64, u32)>,
    },
    /// The connection must close because its device has too many connections.
    #[serde(rename = "Dropped")]
    Evicted {
        /// The connection's session id, which is unique on its node.
        session_id: u64,
        /// The subscription's generation, which increases each time the connection resubscribes.
        generation: u32,
    },
    /// An ephemeral frame for a device's connections.
    #[serde(rename = "Live")]
    Ephemeral {
        /// Key of the device's mailbox.
        mailbox: MailboxKey,
        /// The frame's payload.
        payload: Bytes,
    },
    /// Sent in reply to [`RelayNotice::Ephemeral`] if the device has no connection on the receiving
    /// node.
    #[serde(rename = "LiveGone")]
    RecipientOffline {
        /// Key of the device's mailbox.
        mailbox: MailboxKey,
    },
    /// Informs the leader that a subscribed session no longer exists.
    Orphaned {
        /// Id of the session that no longer exists.
        session_id: u64,
    },
    /// A leader's broadcast of the heaviest senders in its shard.
    #[serde(rename = "Sums")]
    SenderUsage(ShardUsageReport),
}

/// A numbered delivery from a mailbox actor to one connection.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Deliver {
    /// The connection's session id, which is unique on its node.
    pub(crate) session_id: u64,
    /// The subscription's generation, which increases each time the connection resubscribes.
    pub(crate) generation: u32,
    /// The delivery's number within the subscription, starting at 1. A gap indicates a lost
    /// delivery.
    pub(crate) delivery_no: u64,
    /// The shard and term of the leader that sent the delivery.
    pub(crate) fence: Fence,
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
