//! Plain types that describe messages and mailboxes, shared by commands, rows and queries.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::model::{DeviceId, Message, MessageId, PRIORITY_COUNT, Priority};

/// The kind of sender of a message, which determines the mailbox quotas that apply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "u8", try_from = "u8")]
pub enum MessageOrigin {
    /// The kind of sender is not recorded. The message is handled as in older releases, which
    /// neither limit each sender's share of a mailbox nor support suffixes on message ids.
    #[default]
    Unspecified,
    /// A device that registered more than a day ago.
    EstablishedDevice,
    /// A device that registered within the last day.
    NewDevice,
    /// A delivery receipt. The device that receives the receipt has asked for it, so the receipt is
    /// stored even if that device does not accept messages from the sender.
    Receipt,
    /// A message that application logic in the cluster (an entity) sends on behalf of a device. The
    /// limit on that device's share of the mailbox does not apply.
    Entity,
}

impl MessageOrigin {
    /// Returns `true` if a message with this origin counts toward its sender's quota.
    pub fn counts_toward_sender_quota(self) -> bool {
        matches!(self, Self::EstablishedDevice | Self::NewDevice)
    }
}

impl From<MessageOrigin> for u8 {
    fn from(origin: MessageOrigin) -> Self {
        origin as Self
    }
}

impl TryFrom<u8> for MessageOrigin {
    type Error = &'static str;
    fn try_from(origin: u8) -> Result<Self, Self::Error> {
        match origin {
            0 => Ok(Self::Unspecified),
            1 => Ok(Self::EstablishedDevice),
            2 => Ok(Self::NewDevice),
            3 => Ok(Self::Receipt),
            4 => Ok(Self::Entity),
            _ => Err("message origin must be between 0 and 4"),
        }
    }
}

/// The reason why a message was removed from its mailbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "u8", try_from = "u8")]
pub enum RemovalReason {
    /// The recipient confirmed that it received the message.
    Acknowledged,
    /// The message's TTL passed. The recipient sees its sequence number in a `skipped` frame.
    Expired,
    /// The sender canceled the message. The recipient sees its sequence number in a `skipped`
    /// frame.
    Cancelled,
}

impl RemovalReason {
    /// Returns the reason text for the `skipped` frame, which tells a client that a message will
    /// never arrive. Returns `None` for an acknowledged message, which needs no such frame.
    pub fn skip_reason(self) -> Option<&'static str> {
        match self {
            Self::Acknowledged => None,
            Self::Expired => Some("expired"),
            Self::Cancelled => Some("cancelled"),
        }
    }
}

impl From<RemovalReason> for u8 {
    fn from(reason: RemovalReason) -> Self {
        match reason {
            RemovalReason::Acknowledged => 1,
            RemovalReason::Expired => 2,
            RemovalReason::Cancelled => 3,
        }
    }
}

impl TryFrom<u8> for RemovalReason {
    type Error = &'static str;
    fn try_from(reason: u8) -> Result<Self, Self::Error> {
        match reason {
            1 => Ok(Self::Acknowledged),
            2 => Ok(Self::Expired),
            3 => Ok(Self::Cancelled),
            _ => Err("removal reason must be between 1 and 3"),
        }
    }
}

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
    pub queues: [QueueCounts; PRIORITY_COUNT],
    /// Total size of the pending messages' rows and blobs, in bytes.
    pub bytes: u64,
}

impl Default for QueueCounts {
    fn default() -> Self {
        Self { next_seq: 1, count: 0, gaps: 0 }
    }
}

/// The metadata of a message that is stored in a mailbox, without the message's content.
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
    /// Whether the message is retained: only an automatic WebSocket Pong has confirmed it, so it is
    /// no longer pushed but can still be read over REST.
    pub is_retained: bool,
}
