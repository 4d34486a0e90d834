//! What nodes tell each other without waiting for an answer.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    Fence,
    machine::RemovalReason,
    model::{MailboxKey, Message, Priority},
    relay::leader::sender_usage::ShardUsageReport,
};

/// Something told without an answer; it may be lost.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum RelayNotice {
    /// From a mailbox actor to a connection.
    Deliver(Deliver),
    /// Subscriptions ended at the leader: subscribe again.
    #[serde(rename = "Gone")]
    Unsubscribed {
        /// (number, generation)
        subscriptions: Vec<(u64, u32)>,
    },
    /// The device has too many connections: this one is to be closed.
    #[serde(rename = "Dropped")]
    Evicted {
        /// The connection.
        session_id: u64,
        /// Its subscription.
        generation: u32,
    },
    /// A live frame for the connections of a device.
    #[serde(rename = "Live")]
    Ephemeral {
        /// The device's mailbox.
        mailbox: MailboxKey,
        /// The frame.
        payload: Bytes,
    },
    /// The answer to [`RelayNotice::Ephemeral`] where no connection is left.
    #[serde(rename = "LiveGone")]
    RecipientOffline {
        /// The device's mailbox.
        mailbox: MailboxKey,
    },
    /// To the leader: there is no such connection.
    Orphaned {
        /// Its number.
        session_id: u64,
    },
    /// From a leader to all nodes: of whom much waits in its shard.
    #[serde(rename = "Sums")]
    SenderUsage(ShardUsageReport),
}

/// See [`RelayNotice::Deliver`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Deliver {
    /// The connection's number on its node.
    pub(crate) session_id: u64,
    /// Which of its subscriptions.
    pub(crate) generation: u32,
    /// Counts deliveries of the subscription from 1: a gap shows a loss.
    pub(crate) delivery_no: u64,
    /// The leader's licence.
    pub(crate) fence: Fence,
    /// What is delivered.
    pub(crate) payload: DeliveryPayload,
}

/// What a delivery holds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum DeliveryPayload {
    /// Messages in the order of delivery.
    Messages(Vec<Arc<Message>>),
    /// Numbers that will never come.
    Skipped {
        /// The priority.
        priority: Priority,
        /// First number.
        from: u64,
        /// Last number.
        to: u64,
        /// Why.
        reason: RemovalReason,
    },
}
