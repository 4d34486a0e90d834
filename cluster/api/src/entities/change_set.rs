//! The writes of a transaction, and their size limits.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{EntityId, IdempotencyKey, index_rows::IndexUpdate};
use crate::{
    model::{DeviceId, Priority, UploadedBlob},
    storage::StorageOwner,
};

/// Maximum length of a row key or timer name, in bytes.
pub const MAX_ROW_KEY_BYTES: usize = 255;
/// Maximum size of a row value or entity message, in bytes. With its header, the value must fit in
/// a 64 KiB shard row.
pub const MAX_ROW_BYTES: usize = 60 * 1024;
/// Maximum number of operations in a change set. Applying this many takes a few milliseconds on
/// each replica.
pub const MAX_CHANGE_OPS: usize = 1_000;
/// Maximum size of a change set, in bytes. This is half the maximum size of a log entry.
pub const MAX_CHANGE_BYTES: usize = 512 * 1024;
/// Maximum size of a transaction's response, in bytes. The limit is small because responses are
/// stored for a day.
pub const MAX_RESPONSE_BYTES: usize = 1024;

/// The writes of one transaction, which are applied atomically.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ChangeSet {
    /// The entity version that the transaction read, or `None` if it read nothing.
    pub read_version: Option<u64>,
    /// Rows to write, or to delete if the value is `None`. Applied before the increments.
    pub rows: Vec<(Bytes, Option<Bytes>)>,
    /// Blobs to attach, by row key. A blob is kept until its row is deleted or gets another blob.
    pub blobs: Vec<(Bytes, UploadedBlob)>,
    /// Increments to apply to counter rows.
    pub increments: Vec<Increment>,
    /// Timers to set or cancel.
    pub timers: Vec<TimerUpdate>,
    /// Messages to send, in order.
    pub outbox: Vec<OutboxMessage>,
    /// Changes to the entity's secondary index.
    pub index: IndexUpdate,
    /// The owner to which the writes are charged. See [`crate::storage`].
    pub owner: Option<StorageOwner>,
    /// The rows that are charged to another owner than `owner`, by key.
    pub row_owners: BTreeMap<Bytes, StorageOwner>,
    /// Idempotency keys to delete before they expire.
    pub forgotten_requests: Vec<IdempotencyKey>,
    /// Whether the change is accepted even if its owners have exceeded their quotas.
    pub ignores_quota: bool,
}

/// An addition to a row that stores a counter, with bounds for the result. A missing row counts as
/// 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Increment {
    /// The key of the row that stores the counter.
    pub key: Bytes,
    /// The amount to add to the counter.
    pub delta: i64,
    /// The lowest value that the counter may have after the addition.
    pub min: i64,
    /// The highest value that the counter may have after the addition.
    pub max: i64,
}

/// A change to a timer, which is a delayed message from an entity to itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimerUpdate {
    /// The timer's name within its entity. Setting a timer replaces any timer with the same name.
    pub name: Bytes,
    /// The timer's delay, in milliseconds in shard time, and the message to deliver after that
    /// delay. `None` cancels the timer.
    pub schedule: Option<(u64, Bytes)>,
}

/// A message that a transaction sends.
#[derive(Clone, Debug, PartialEq)]
pub enum OutboxMessage {
    /// A message to an entity, processed by the entity's handler.
    Entity(EntityId, Bytes),
    /// A message to a device's mailbox.
    Mailbox(MailboxMessage),
}

/// A notice from an entity to a device's mailbox. It replaces the earlier notice with its subject.
#[derive(Clone, Debug, PartialEq)]
pub struct MailboxMessage {
    /// The recipient device.
    pub recipient: DeviceId,
    /// If set, the notice is dropped unless the recipient has proven this public key.
    pub recipient_key: Option<[u8; 32]>,
    /// The device that causes the notice.
    pub sender: DeviceId,
    /// The rules by which the mailbox accepts the notice.
    pub rules: NoticeRules,
    /// The priority. A notice of low priority does not wake the recipient.
    pub priority: Priority,
    /// The topic of the notice. The recipient does not see it.
    pub subject: String,
    /// A number that differs between the notices with one subject. It is part of the message id.
    pub nonce: u64,
    /// The content.
    pub content: Bytes,
}

/// The rules by which a mailbox accepts a notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoticeRules {
    /// The notice counts as a message of its sender, and the transaction's owner pays for it.
    Unsolicited {
        /// See [`crate::Principal::is_new_device`].
        is_new_device: bool,
    },
    /// The recipient has asked for notices with this subject, and pays for them. No block, policy or
    /// ban of the sender removes such a notice.
    Subscribed,
}

impl ChangeSet {
    /// Returns `true` if the transaction made no writes of any kind.
    pub fn is_empty(&self) -> bool {
        self.op_count() == 0
    }

    fn op_count(&self) -> usize {
        let Self { rows, blobs, increments, timers, outbox, index, .. } = self;
        let indexed = index.keys.len() + index.feed_payloads.len();
        let writes = rows.len() + blobs.len() + increments.len() + self.forgotten_requests.len();
        writes + timers.len() + outbox.len() + indexed
    }

    /// Returns `true` if the transaction's writes are within all limits on their size and number.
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
        let indexed = self.index.keys.iter().map(|(key, _)| key).chain(&self.index.feed_payloads);
        // Count one extra byte for each index key, because index keys are stored with a one-byte
        // prefix.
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
