//! Stored messages and their size limits.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Blob, CHUNK_BYTES, DeviceId, MessageId, Priority};

/// Maximum size of a message's content after Base64 decoding, in bytes. This is one blob chunk.
/// Larger data must be sent as a file.
pub const MAX_CONTENT_BYTES: usize = CHUNK_BYTES;

/// Maximum size of content that is stored directly in the message's row, in bytes. With its header,
/// the message must fit in a 64 KiB row. Larger content is stored separately, as a blob.
pub const MAX_INLINE_CONTENT_BYTES: usize = 60 * 1024;

/// A message as stored in a mailbox. The sender's device encrypts the content.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The sequence number, which starts at 1 and has no gaps within one mailbox and priority.
    pub seq: u64,
    /// The message's priority.
    pub priority: Priority,
    /// The device that sent the message.
    pub sender: DeviceId,
    /// The id that the sender chose, with a suffix if another sender already used it in this
    /// mailbox.
    pub message_id: MessageId,
    /// The time at which the shard accepted the message, in milliseconds since the Unix epoch.
    /// Measured in shard time.
    pub accepted_ms: u64,
    /// The time at which the message expires, in milliseconds since the Unix epoch. Measured in
    /// shard time.
    pub expires_ms: u64,
    /// The encrypted content.
    pub content: Bytes,
    /// A reference to the blob that holds the message's content, if the content is too large for a
    /// row. The cluster loads that content before it gives the message to a frontend. A frontend
    /// therefore sees a reference here only if the content is lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blob: Option<Box<Blob>>,
}

impl Message {
    /// Returns the message's position in its mailbox: its priority and sequence number.
    pub fn position(&self) -> (Priority, u64) {
        (self.priority, self.seq)
    }

    /// Returns `true` if every copy of the content is lost. Valid only for a message that a
    /// frontend received from the cluster. The frontend must notify the recipient.
    pub fn is_content_lost(&self) -> bool {
        self.blob.is_some()
    }

    /// Returns the size of the message's content in bytes, including content that is stored
    /// separately because it is large.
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
