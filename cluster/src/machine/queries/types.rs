//! What a read of a mailbox yields.

use std::sync::Arc;

use crate::{
    machine::RemovalReason,
    model::{DeviceId, Message, MessageId, Priority},
};

/// Numbers of one priority that will never come, and why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The first number.
    pub from: u64,
    /// The last number.
    pub to: u64,
    /// [`RemovalReason::Expired`] or [`RemovalReason::Cancelled`].
    pub reason: RemovalReason,
}

/// Everything there is to tell of the numbers `from..end` of one priority: what is neither in
/// `items` nor in `gaps` was acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueuePage {
    /// The first number asked for.
    pub from: u64,
    /// The first number that this read does not tell of.
    pub end: u64,
    /// The pending messages, ascending, due ones too.
    pub items: Vec<Arc<Message>>,
    /// The skipped ranges, ascending, clipped to `from..end`.
    pub gaps: Vec<Gap>,
}

/// What a mailbox holds of one priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueCounts {
    /// The number the next message gets.
    pub next_seq: u64,
    /// How many messages are pending.
    pub count: u32,
    /// How many skipped ranges are kept.
    pub gaps: u32,
}

/// What a mailbox holds; the default for one that never got a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MailboxCounts {
    /// By priority level.
    pub queues: [QueueCounts; crate::model::PRIORITY_COUNT],
    /// Bytes of pending contents, with their headers.
    pub bytes: u64,
}

impl Default for QueueCounts {
    fn default() -> Self {
        Self { next_seq: 1, count: 0, gaps: 0 }
    }
}

/// A pending message found by its id or number, without its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MessageSummary {
    /// Its priority.
    pub priority: Priority,
    /// Its number.
    pub seq: u64,
    /// Who sent it.
    pub sender: DeviceId,
    /// Its id in this mailbox.
    pub message_id: MessageId,
    /// Shard time of acceptance.
    pub accepted_ms: u64,
    /// Whether the message is retained after an early Pong.
    pub is_retained: bool,
}
