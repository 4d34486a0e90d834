//! The rows of a secondary index, and the updates that produce them.
//!
//! See [`super::index`] for the row layout and the queries.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{decode, encode, impl_row};
use crate::model::EntityKey;

/// The key of the row that stores the next sequence number of an index's feed (its ordered event
/// log).
pub const NEXT_SEQ_KEY: &[u8] = b"";

/// The number of entries that a secondary index keeps in its feed (its ordered event log). That
/// many entries take about 15 MB, and cover one minute of traffic on the busiest shard.
pub const MAX_FEED_ENTRIES: u64 = 100_000;

/// A transaction's changes to a secondary index. All entities of one kind on a shard share that
/// index.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexUpdate {
    /// The keys to add to the index (`true`) or to remove from it (`false`). If a key is listed
    /// more than once, its last entry takes effect.
    pub keys: Vec<(Bytes, bool)>,
    /// The payloads that the transaction appends to the index's feed (its ordered event log).
    pub feed_payloads: Vec<Bytes>,
}

/// The value that an index stores under a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexEntry {
    /// The position that the index's feed (its ordered event log) had reached when this index entry
    /// was written. Feed entries with this sequence number or a higher one were published by the
    /// same transaction or by a later one.
    pub seq: u64,
    /// The key of the entity that this index entry points to.
    pub entity: EntityKey,
}

impl_row!(IndexEntry, Cluster { bound: "Deleted with its charged row" });

/// An entry that an entity appended to the feed (the ordered event log) of a secondary index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedEntry {
    /// The entry's position in the index's feed (its ordered event log). Numbers start at 0 and
    /// have no gaps.
    pub seq: u64,
    /// The key of the entity that published the entry.
    pub entity: EntityKey,
    /// The data that the entity published in this entry. It is empty if a split has moved the
    /// entity to another shard, whose feed has the data under the same number.
    pub payload: Bytes,
}

impl_row!(FeedEntry, Cluster { bound: "A ring of fixed size" });

impl IndexUpdate {
    /// Returns `true` if this update changes nothing in the secondary index.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.feed_payloads.is_empty()
    }

    /// Returns the index rows that this update writes and deletes. `seq` is the next sequence
    /// number of the index's feed (its ordered event log).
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
        for (seq, payload) in (seq..).zip(self.feed_payloads.iter().cloned()) {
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

/// Returns the value that an index row has in a shard that owns only some of the indexed entities.
///
/// Returns `None` for the index entry of another shard's entity. A feed entry of such an entity
/// loses its payload instead, because the feed must have no gaps.
pub fn filter_row(
    key: &[u8],
    value: Bytes,
    is_owned: impl Fn(&EntityKey) -> bool,
) -> Option<Bytes> {
    match key.first() {
        Some(b'e') => match decode::<IndexEntry>(&value) {
            Ok(entry) if !is_owned(&entry.entity) => None,
            _ => Some(value),
        },
        Some(b'n') => match decode::<FeedEntry>(&value) {
            Ok(entry) if !is_owned(&entry.entity) => {
                Some(encode(&FeedEntry { payload: Bytes::new(), ..entry }))
            }
            _ => Some(value),
        },
        _ => Some(value),
    }
}

pub(super) fn entry_key(key: &[u8]) -> Bytes {
    [b"e", key].concat().into()
}

pub(super) fn feed_key(seq: u64) -> Bytes {
    [b"n", &seq.to_be_bytes()[..]].concat().into()
}
