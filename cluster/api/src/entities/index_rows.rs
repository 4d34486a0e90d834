//! The rows of a secondary index, and the updates that produce them.
//!
//! See [`super::index`] for the row layout and the queries.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Row, encode};
use crate::model::EntityKey;

/// The key of the row that stores the next feed sequence number.
pub const NEXT_SEQ_KEY: &[u8] = b"";

/// The number of feed entries that an index retains. This is about 15 MB, or one minute of traffic
/// on the busiest shard.
pub const MAX_FEED_ENTRIES: u64 = 100_000;

/// A transaction's changes to the index of its entity kind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexUpdate {
    /// Index keys to add (`true`) or remove (`false`). The last update of a key wins.
    pub keys: Vec<(Bytes, bool)>,
    /// The first payload to append to the index's feed.
    pub feed_payload: Option<Bytes>,
    /// Further payloads to append to the feed. Requires
    /// [`Feature::MultipleFeedEntries`](crate::Feature::MultipleFeedEntries).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub extra_feed_payloads: Vec<Bytes>,
}

/// The value that an index stores under a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexEntry {
    /// The sequence number of the first feed entry that was published with or after this index
    /// entry.
    pub seq: u64,
    /// The key of the indexed entity.
    pub entity: EntityKey,
}

impl Row for IndexEntry {}

/// An entry that an entity published to an index's feed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedEntry {
    /// The entry's sequence number in its feed. Numbers start at 0 and have no gaps.
    pub seq: u64,
    /// The key of the entity that published the entry.
    pub entity: EntityKey,
    /// The published data.
    pub payload: Bytes,
}

impl Row for FeedEntry {}

impl IndexUpdate {
    /// Returns `true` if the update changes nothing.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.feed_payloads().next().is_none()
    }

    /// Returns all feed payloads in the order of publication.
    pub fn feed_payloads(&self) -> impl Iterator<Item = &Bytes> {
        self.feed_payload.iter().chain(&self.extra_feed_payloads)
    }

    /// Returns the index rows to write and delete, given the next feed sequence number `seq`.
    ///
    /// Every replica runs this function, so its output is part of the stored format and must not
    /// change.
    pub fn rows(&self, entity: &EntityKey, seq: u64) -> Vec<(Bytes, Option<Bytes>)> {
        let entry = encode(&IndexEntry { seq, entity: entity.clone() });
        let keys = self.keys.iter();
        let mut rows: Vec<_> = keys
            .map(|(key, is_present)| (entry_key(key), is_present.then(|| entry.clone())))
            .collect();
        let mut next = seq;
        for (seq, payload) in (seq..).zip(self.feed_payloads().cloned()) {
            rows.push((
                feed_key(seq),
                Some(encode(&FeedEntry { seq, entity: entity.clone(), payload })),
            ));
            rows.extend(seq.checked_sub(MAX_FEED_ENTRIES).map(|oldest| (feed_key(oldest), None)));
            next = seq + 1;
        }
        if next > seq {
            rows.push((Bytes::from_static(NEXT_SEQ_KEY), Some(encode(&next.cast_signed()))));
        }
        rows
    }
}

pub(super) fn entry_key(key: &[u8]) -> Bytes {
    [b"e", key].concat().into()
}

pub(super) fn feed_key(seq: u64) -> Bytes {
    [b"n", &seq.to_be_bytes()[..]].concat().into()
}
