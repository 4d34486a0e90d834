//! A stored message.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Blob, CHUNK_BYTES, DeviceId, MessageId, Priority};

/// The largest content, in bytes after Base64 is decoded: one piece of a blob. Larger things are files.
pub const MAX_CONTENT_BYTES: usize = CHUNK_BYTES;

/// The largest content unless operators say otherwise. In Base64 with all around it, it fits a frame of
/// 1 MiB, which is what clients take that were not told of more (`URLSessionWebSocketTask`, Python's
/// `websockets`).
pub const DEFAULT_MAX_CONTENT_BYTES: usize = 720 * 1024;

/// The largest content that stands in the message's row; a larger one is a blob. 60 KiB: with its header a
/// message fits one row (≤ 64 KiB, design decision 9).
pub const MAX_INLINE_CONTENT_BYTES: usize = 60 * 1024;

/// A message as its mailbox holds it. `content` is sealed by the sender's device.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// Its number: counts per (mailbox, priority) from 1, without gaps.
    pub seq: u64,
    /// Its priority.
    pub priority: Priority,
    /// Who sent it.
    pub sender: DeviceId,
    /// Its id in this mailbox: its sender's, marked where another sender had used that.
    pub message_id: MessageId,
    /// When it was accepted: shard time, milliseconds since the Unix epoch.
    pub accepted_ms: u64,
    /// When it expires: shard time, milliseconds since the Unix epoch.
    pub expires_ms: u64,
    /// The ciphertext.
    pub content: Bytes,
    /// The blob that stores a large content. The cluster fetches the blob before it gives the
    /// message to a frontend, so frontends see `None` unless the content is lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blob: Option<Box<Blob>>,
}

impl Message {
    /// Its place in the mailbox.
    pub fn position(&self) -> (Priority, u64) {
        (self.priority, self.seq)
    }

    /// Returns whether every copy of the content is lost, for a message that a frontend received
    /// from the cluster. The frontend must tell the recipient.
    pub fn is_content_lost(&self) -> bool {
        self.blob.is_some()
    }

    /// Bytes of its content, wherever that is.
    pub fn content_bytes(&self) -> usize {
        let blob_bytes = self.blob.as_ref().map_or(0, |blob| blob.bytes);
        self.content.len() + usize::try_from(blob_bytes).unwrap_or(usize::MAX)
    }
}

impl std::fmt::Debug for Message {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Message")
            .field("priority", &self.priority)
            .field("seq", &self.seq)
            .field("content_bytes", &self.content_bytes())
            .finish_non_exhaustive()
    }
}
