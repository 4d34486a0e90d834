//! Messages as doors hand them in and ask about them.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::{DeviceId, MessageId, Priority};

/// What became of a message, as its sender may know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MessageStatus {
    /// It waits.
    Queued,
    /// It was written to a connection of the recipient, and waits to be acknowledged. Where that connection is lost it
    /// waits as before.
    Delivered,
    /// The recipient has it.
    Acknowledged,
    /// Its time ran out.
    Expired,
    /// Its sender took it back.
    Cancelled,
}

/// Names a message by who sent it to whom.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MessageRef {
    /// Who sent it; authenticated.
    pub sender: DeviceId,
    /// To whom.
    pub recipient: DeviceId,
    /// The sender's id for it.
    pub message_id: MessageId,
}

/// A message to be stored.
#[derive(Clone, Debug)]
pub struct NewMessage {
    /// Who sends; authenticated.
    pub sender: DeviceId,
    /// See [`crate::Principal::is_new_device`].
    pub is_new_device: bool,
    /// See [`crate::Principal`].
    pub auto_approves_contacts: bool,
    /// To whom.
    pub recipient: DeviceId,
    /// The sender's id for it.
    pub message_id: MessageId,
    /// The priority.
    pub priority: Priority,
    /// How long it may wait; the cluster's default for `None`.
    pub ttl: Option<Duration>,
    /// The ciphertext, at most [`crate::model::MAX_CONTENT_BYTES`].
    pub content: Bytes,
    /// So many bytes at its beginning say something beside it: a message that differs in them alone is the same.
    pub metadata_bytes: u32,
    /// What the sender gets once it left the recipient's mailbox, if it wants to know.
    pub receipt: Option<Box<Receipt>>,
}

/// What a device wants kept for another one beside that one's mailbox: a file.
#[derive(Clone, Debug)]
pub struct QuotaCheck {
    /// Who sends; authenticated.
    pub sender: DeviceId,
    /// See [`crate::Principal::is_new_device`].
    pub is_new_device: bool,
    /// For whom, where that is known.
    pub recipient: Option<DeviceId>,
    /// What all of it takes.
    pub bytes: u64,
}

/// Contents of a message from the recipient to the sender that tells what became of another one. For one that the sender
/// took back there is none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// It was acknowledged.
    pub acknowledged: Bytes,
    /// Its time was over.
    pub expired: Bytes,
}

/// The promise: on disk on a majority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Accepted {
    /// The message's number in (mailbox, priority).
    pub seq: u64,
    /// Shard time of acceptance, milliseconds since the Unix epoch.
    pub accepted_ms: u64,
    /// Whether it was accepted by an earlier request.
    pub duplicate: bool,
}

/// What to read from a mailbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FetchOptions {
    /// At most so many messages (1 to 1,000).
    pub limit: usize,
    /// How long to wait for a first message (at most 60 s); zero answers at once.
    pub wait: Duration,
    /// Only what comes after this (priority, seq) in the order of delivery.
    pub after: Option<(Priority, u64)>,
}

/// Names a message in an acknowledgement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AckItem {
    /// By its sender's id: the copy offered to this device.
    Id(MessageId),
    /// By its number.
    Seq(Priority, u64),
}

/// A frame that is never stored: `audio_stream`, `video_signal`.
#[derive(Clone, Debug)]
pub struct EphemeralFrame {
    /// Who sends; authenticated.
    pub sender: DeviceId,
    /// To whom.
    pub recipient: DeviceId,
    /// The front door's encoding of the frame, opaque here.
    pub payload: Bytes,
}

/// Whether anybody listened to a live frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EphemeralOutcome {
    /// It was handed to at least one connection's node.
    Forwarded,
    /// The recipient has no connection.
    Unavailable,
    /// It was not, and the sender is not to know why: the recipient has not approved it.
    Undisclosed,
}
