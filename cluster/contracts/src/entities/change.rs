//! What a run of a domain's code wants done: all of it, or nothing.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{EntityId, index::Indexing};
use crate::model::{DeviceId, MessageId, Priority, Uploaded};

/// The longest key of a row within its entity, and of a timer, in bytes.
pub const ROW_KEY_BYTES_MAX: usize = 255;
/// The largest value of a row, and the largest message: with what stands around it, it is a row of the
/// shard (64 KiB).
pub const ROW_BYTES_MAX: usize = 60 * 1024;
/// Rows, sums, timers and messages of one change. Applying them takes some milliseconds on each replica.
pub const CHANGE_PARTS_MAX: usize = 1_000;
/// Bytes of one change: half of a log entry.
pub const CHANGE_BYTES_MAX: usize = 512 * 1024;
/// The largest answer of a change, in bytes: it is kept for a day.
pub const ANSWER_BYTES_MAX: usize = 1024;

/// See the module.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Change {
    /// The version of the entity that the code has read; `None` where it read nothing.
    pub read: Option<u64>,
    /// Rows to be put, and to be deleted for `None`. Before the sums.
    pub rows: Vec<(Bytes, Option<Bytes>)>,
    /// Blobs to be held, each as long as the row with this key is there, or until that holds another.
    pub blobs: Vec<(Bytes, Uploaded)>,
    /// What is added to rows.
    pub sums: Vec<Sum>,
    /// Timers to be set or taken back.
    pub timers: Vec<Timer>,
    /// Messages, in order.
    pub posts: Vec<Post>,
    /// By what the entity is found.
    pub index: Indexing,
}

/// Adds to the number in a row, which is 0 where there is none, within bounds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sum {
    /// The row.
    pub key: Bytes,
    /// How much.
    pub by: i64,
    /// The least it may be then.
    pub min: i64,
    /// The most it may be then.
    pub max: i64,
}

/// A message to the entity itself, later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timer {
    /// Names it within the entity: setting it again takes the earlier one's place.
    pub name: Bytes,
    /// How long from now, in milliseconds of shard time, and the message; `None` takes it back.
    pub set: Option<(u64, Bytes)>,
}

/// A message to somebody else.
#[derive(Clone, Debug, PartialEq)]
pub enum Post {
    /// To an entity, whose domain receives it.
    Entity(EntityId, Bytes),
    /// Into a mailbox.
    Mailbox(Notice),
}

/// A message into a mailbox.
#[derive(Clone, Debug, PartialEq)]
pub struct Notice {
    /// Whose mailbox.
    pub recipient: DeviceId,
    /// Who sends, as the recipient sees it.
    pub sender: DeviceId,
    /// Names it; see [`super::Rows::fresh_id`].
    pub message_id: MessageId,
    /// The priority.
    pub priority: Priority,
    /// How long it may wait; the cluster's default for `None`.
    pub ttl: Option<Duration>,
    /// The ciphertext.
    pub content: Bytes,
}

impl Change {
    /// Whether there is nothing to be done.
    pub fn is_empty(&self) -> bool {
        self.parts() == 0
    }

    fn parts(&self) -> usize {
        let Self { rows, blobs, sums, timers, posts, index, read: _ } = self;
        let indexed = index.keys.len() + index.said().count();
        rows.len() + blobs.len() + sums.len() + timers.len() + posts.len() + indexed
    }

    /// Whether it keeps the bounds of this module.
    pub fn is_within_bounds(&self) -> bool {
        let rows = self.rows.iter().map(|(key, value)| (key.len(), value.as_ref()));
        let sums = self.sums.iter().map(|sum| (sum.key.len(), None));
        let timers = self
            .timers
            .iter()
            .map(|timer| (timer.name.len(), timer.set.as_ref().map(|(_, message)| message)));
        let posts = self.posts.iter().map(|post| match post {
            Post::Entity(_, message) => (0, Some(message)),
            Post::Mailbox(notice) => (0, Some(&notice.content)),
        });
        let indexed = self.index.keys.iter().map(|(key, _)| key).chain(self.index.said());
        // Behind a letter of the index.
        let indexed = indexed.map(|key| (1 + key.len(), None));
        let mut bytes = 0;
        let fit = rows.chain(sums).chain(timers).chain(posts).chain(indexed).all(|(key, value)| {
            let value = value.map_or(0, Bytes::len);
            bytes += key + value;
            key <= ROW_KEY_BYTES_MAX && value <= ROW_BYTES_MAX
        });
        fit && bytes <= CHANGE_BYTES_MAX && self.parts() <= CHANGE_PARTS_MAX
    }
}
