//! Result types of mailbox queries.

use std::sync::Arc;

use crate::{
    machine::RemovalReason,
    model::{DeviceId, Message, MessageId, Priority},
};

/// A range of sequence numbers within one priority that will never be delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The first skipped sequence number.
    pub from: u64,
    /// The last skipped sequence number (inclusive).
    pub to: u64,
    /// The reason for the gap: [`RemovalReason::Expired`] or [`RemovalReason::Cancelled`].
    pub reason: RemovalReason,
}

/// The messages and gaps of one priority with sequence numbers in `from..end`. Numbers in neither
/// `items` nor `gaps` were acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueuePage {
    /// The first sequence number that was requested.
    pub from: u64,
    /// The first sequence number that this page does not cover.
    pub end: u64,
    /// The pending messages in ascending order, including any that are past their TTL.
    pub items: Vec<Arc<Message>>,
    /// The skipped ranges in ascending order, clipped to `from..end`.
    pub gaps: Vec<Gap>,
}

/// Counters for one priority of a mailbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueCounts {
    /// The sequence number that the next message will get.
    pub next_seq: u64,
    /// Number of pending messages.
    pub count: u32,
    /// Number of stored ranges of skipped sequence numbers.
    pub gaps: u32,
}

/// Counters for a mailbox. The default value describes a mailbox that never received a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MailboxCounts {
    /// Counters for each priority, indexed by priority level.
    pub queues: [QueueCounts; crate::model::PRIORITY_COUNT],
    /// Total size of the pending messages' rows and blobs, in bytes.
    pub bytes: u64,
}

impl Default for QueueCounts {
    fn default() -> Self {
        Self { next_seq: 1, count: 0, gaps: 0 }
    }
}

/// The metadata of a pending or retained message, without its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MessageSummary {
    /// The message's priority.
    pub priority: Priority,
    /// The message's sequence number.
    pub seq: u64,
    /// The id of the sending device.
    pub sender: DeviceId,
    /// The message id that the recipient sees, including any suffix.
    pub message_id: MessageId,
    /// Shard time at which the message was accepted, in milliseconds since the Unix epoch.
    pub accepted_ms: u64,
    /// Whether the message is retained after an early Pong.
    pub is_retained: bool,
}
