//! Shard-local secondary indexes, for finding entities by something other than their key.
//!
//! Each shard has one index per entity kind. A transaction updates its own shard's index with
//! [`Transaction::index`] and [`Transaction::publish`], atomically with its rows. It does not read
//! the index, so transactions on different entities never conflict there.
//!
//! A query reads the index of every shard ([`super::Entities::indexes`]) and merges the results. An
//! index is read and watched like an entity, and has these rows:
//!
//! ```text
//! (empty key)         next feed sequence number: i64
//! e  key              IndexEntry
//! n  seq (8 bytes)    FeedEntry
//! ```

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{EntityId, EntityKind, Row, RowRange, Transaction, TxnError, encode};
use crate::model::EntityKey;

/// The entity kind that is reserved for indexes.
pub const INDEX_KIND: EntityKind = EntityKind(0);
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

/// Returns the entity id of the index for `kind` on `shard`.
pub fn entity_id(kind: EntityKind, shard: u16) -> EntityId {
    EntityId::new(INDEX_KIND, &format!("{}/{shard}", kind.0))
        .expect("two numbers and a slash form a valid entity key")
}

/// Returns the shard of an index, or `None` if the id does not belong to an index.
pub fn shard(index: &EntityId) -> Option<u16> {
    let key = (index.kind == INDEX_KIND).then(|| index.key.as_str())?;
    key.split_once('/')?.1.parse().ok()
}

/// Returns the index entries in the given key ranges, range by range and in ascending order within
/// each.
///
/// # Errors
/// Returns a [`TxnError`] if the rows are not fetched yet or cannot be decoded.
pub fn entries(
    txn: &mut Transaction<'_>,
    ranges: &[RowRange],
) -> Result<Vec<(Bytes, IndexEntry)>, TxnError> {
    let to_row_range = |range: &RowRange| RowRange {
        from: entry_key(&range.from),
        to: entry_key(&range.to),
        ..*range
    };
    let found =
        txn.scan_ranges::<IndexEntry>(&ranges.iter().map(to_row_range).collect::<Vec<_>>())?;
    Ok(found.into_iter().map(|(key, entry)| (key.slice(1..), entry)).collect())
}

/// Returns the sequence number of the next feed entry.
///
/// # Errors
/// Returns a [`TxnError`] if the row is not fetched yet or cannot be decoded.
pub fn next_seq(txn: &mut Transaction<'_>) -> Result<u64, TxnError> {
    Ok(txn.get::<i64>(NEXT_SEQ_KEY)?.unwrap_or_default().cast_unsigned())
}

/// Returns up to `limit` feed entries, starting at sequence number `from`. Returns `None` if that
/// entry is no longer among the last [`MAX_FEED_ENTRIES`].
///
/// # Errors
/// Returns a [`TxnError`] if the rows are not fetched yet or cannot be decoded.
pub fn feed(
    txn: &mut Transaction<'_>,
    from: u64,
    limit: usize,
) -> Result<Option<Vec<FeedEntry>>, TxnError> {
    let found = txn.scan::<FeedEntry>(feed_key(from), feed_key(u64::MAX), limit)?;
    let is_contiguous =
        found.iter().zip(from..).all(|((_, feed_entry), seq)| feed_entry.seq == seq);
    Ok(is_contiguous.then(|| found.into_iter().map(|(_, feed_entry)| feed_entry).collect()))
}

fn entry_key(key: &[u8]) -> Bytes {
    [b"e", key].concat().into()
}

fn feed_key(seq: u64) -> Bytes {
    [b"n", &seq.to_be_bytes()[..]].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entities::{ChangeSet, TestEntity};

    #[test]
    fn reading_trimmed_feed_position_returns_none() {
        let mut index = TestEntity::new(entity_id(EntityKind(7), 3));
        let update = IndexUpdate { feed_payload: Some("said".into()), ..IndexUpdate::default() };
        let mut first_after = |seq| {
            let rows = update.rows(&EntityKey::new("x").unwrap(), seq);
            assert!(index.apply(&ChangeSet { rows, ..ChangeSet::default() }));
            index.transact(|rows| feed(rows, 0, 1)).unwrap().0.map(|entries| entries[0].seq)
        };
        assert_eq!(first_after(0), Some(0));
        assert_eq!(first_after(MAX_FEED_ENTRIES - 1), Some(0));
        assert_eq!(first_after(MAX_FEED_ENTRIES), None);
    }

    #[test]
    fn multiple_feed_entries_are_numbered_and_require_feature() {
        let mut entity = TestEntity::new(EntityId::new(EntityKind(7), "x").unwrap());
        let publish = |rows: &mut Transaction<'_>| -> Result<(), TxnError> {
            ["one", "two", "three"].into_iter().for_each(|item| rows.publish(item));
            Ok(())
        };
        let ((), change) = entity.transact(publish).unwrap();
        let mut index = TestEntity::new(entity_id(EntityKind(7), 3));
        let rows = change.index.rows(&EntityKey::new("x").unwrap(), 5);
        assert!(index.apply(&ChangeSet { rows, ..ChangeSet::default() }));
        let found = index.transact(|rows| feed(rows, 5, 9)).unwrap().0.unwrap();
        assert!(found.iter().map(|item| &item.payload).eq(["one", "two", "three"].iter()));
        assert_eq!(index.transact(next_seq).unwrap().0, 8);

        entity.features = !crate::Feature::MultipleFeedEntries.bit();
        let too_early = std::panic::AssertUnwindSafe(|| entity.transact(publish));
        assert!(std::panic::catch_unwind(too_early).is_err());
    }

    #[test]
    fn ordinary_entity_id_is_not_parsed_as_index() {
        assert_eq!(shard(&entity_id(EntityKind(7), 3)), Some(3));
        assert_eq!(shard(&EntityId::new(EntityKind(7), "7/3").unwrap()), None);
    }
}
