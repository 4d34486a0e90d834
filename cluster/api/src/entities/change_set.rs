//! What a run of a domain's code wants done: all of it, or nothing.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{EntityId, index::IndexUpdate};
use crate::model::{DeviceId, MessageId, Priority, UploadedBlob};

/// The longest key of a row within its entity, and of a timer, in bytes.
pub const MAX_ROW_KEY_BYTES: usize = 255;
/// The largest value of a row, and the largest message: with what stands around it, it is a row of the
/// shard (64 KiB).
pub const MAX_ROW_BYTES: usize = 60 * 1024;
/// Rows, sums, timers and messages of one change. Applying them takes some milliseconds on each replica.
pub const MAX_CHANGE_OPS: usize = 1_000;
/// Bytes of one change: half of a log entry.
pub const MAX_CHANGE_BYTES: usize = 512 * 1024;
/// The largest answer of a change, in bytes: it is kept for a day.
pub const MAX_RESPONSE_BYTES: usize = 1024;

/// See the module.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ChangeSet {
    /// The version of the entity that the code has read; `None` where it read nothing.
    pub read_version: Option<u64>,
    /// Rows to be put, and to be deleted for `None`. Before the sums.
    pub rows: Vec<(Bytes, Option<Bytes>)>,
    /// Blobs to be held, each as long as the row with this key is there, or until that holds another.
    pub blobs: Vec<(Bytes, UploadedBlob)>,
    /// What is added to rows.
    pub increments: Vec<Increment>,
    /// Timers to be set or taken back.
    pub timers: Vec<TimerUpdate>,
    /// Messages, in order.
    pub outbox: Vec<OutboxMessage>,
    /// By what the entity is found.
    pub index: IndexUpdate,
}

/// Adds to the number in a row, which is 0 where there is none, within bounds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Increment {
    /// The row.
    pub key: Bytes,
    /// How much.
    pub delta: i64,
    /// The least it may be then.
    pub min: i64,
    /// The most it may be then.
    pub max: i64,
}

/// A message to the entity itself, later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimerUpdate {
    /// Names it within the entity: setting it again takes the earlier one's place.
    pub name: Bytes,
    /// How long from now, in milliseconds of shard time, and the message; `None` takes it back.
    pub schedule: Option<(u64, Bytes)>,
}

/// A message to somebody else.
#[derive(Clone, Debug, PartialEq)]
pub enum OutboxMessage {
    /// To an entity, whose domain receives it.
    Entity(EntityId, Bytes),
    /// Into a mailbox.
    Mailbox(MailboxMessage),
}

/// A message into a mailbox.
#[derive(Clone, Debug, PartialEq)]
pub struct MailboxMessage {
    /// Whose mailbox.
    pub recipient: DeviceId,
    /// Who sends, as the recipient sees it.
    pub sender: DeviceId,
    /// Names it; see [`super::Rows::generate_id`].
    pub message_id: MessageId,
    /// The priority.
    pub priority: Priority,
    /// How long it may wait; the cluster's default for `None`.
    pub ttl: Option<Duration>,
    /// The ciphertext.
    pub content: Bytes,
}

impl ChangeSet {
    /// Whether there is nothing to be done.
    pub fn is_empty(&self) -> bool {
        self.op_count() == 0
    }

    fn op_count(&self) -> usize {
        let Self { rows, blobs, increments, timers, outbox, index, read_version: _ } = self;
        let indexed = index.keys.len() + index.feed_payloads().count();
        rows.len() + blobs.len() + increments.len() + timers.len() + outbox.len() + indexed
    }

    /// Whether it keeps the bounds of this module.
    pub fn is_within_limits(&self) -> bool {
        let rows = self.rows.iter().map(|(key, value)| (key.len(), value.as_ref()));
        let increments = self.increments.iter().map(|increment| (increment.key.len(), None));
        let timers = self
            .timers
            .iter()
            .map(|timer| (timer.name.len(), timer.schedule.as_ref().map(|(_, message)| message)));
        let outbox = self.outbox.iter().map(|entry| match entry {
            OutboxMessage::Entity(_, message) => (0, Some(message)),
            OutboxMessage::Mailbox(message) => (0, Some(&message.content)),
        });
        let indexed = self.index.keys.iter().map(|(key, _)| key).chain(self.index.feed_payloads());
        // Behind a letter of the index.
        let indexed = indexed.map(|key| (1 + key.len(), None));
        let mut bytes = 0;
        let all_fit = rows.chain(increments).chain(timers).chain(outbox).chain(indexed).all(
            |(key, value)| {
                let value = value.map_or(0, Bytes::len);
                bytes += key + value;
                key <= MAX_ROW_KEY_BYTES && value <= MAX_ROW_BYTES
            },
        );
        all_fit && bytes <= MAX_CHANGE_BYTES && self.op_count() <= MAX_CHANGE_OPS
    }
}
