//! Local secondary indexes: how entities of a kind are found by something else than their key.
//!
//! Each shard has one index for each kind. A change writes to that of its own shard ([`Transaction::index`],
//! [`Transaction::publish`]), in the same command as its rows and without reading it: changes of different entities never
//! meet there. Whoever looks for something asks all ([`super::Entities::indexes`]) and merges. An index is read and
//! watched as an entity is, with the functions here, and has these rows:
//!
//! ```text
//! (nothing)        the number of the next news: i64
//! e  key           Entry
//! n  number (8)    News
//! ```

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{EntityId, EntityKind, Row, RowRange, Transaction, TxnError, encode};
use crate::model::EntityKey;

/// The kind of indexes; no domain has it.
pub const INDEX_KIND: EntityKind = EntityKind(0);
/// The row that says which number the next news has.
pub const NEXT_SEQ_KEY: &[u8] = b"";
/// News that an index keeps: 15 MB, and a minute of the busiest shard.
pub const MAX_FEED_ENTRIES: u64 = 100_000;

/// What a change does to the index of its entity's kind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexUpdate {
    /// Keys by which the entity is found from now on, or for `false` no more; the later one counts.
    pub keys: Vec<(Bytes, bool)>,
    /// What those are told who follow the index.
    pub feed_payload: Option<Bytes>,
    /// What they are told behind that: [`Feature::MultipleFeedEntries`](crate::Feature::MultipleFeedEntries).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub extra_feed_payloads: Vec<Bytes>,
}

/// What is found under a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexEntry {
    /// The number of the first news that came with it, or next after it.
    pub seq: u64,
    /// The entity.
    pub entity: EntityKey,
}
impl Row for IndexEntry {}

/// What an entity announced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedEntry {
    /// Counts them in their index, from 0 and without gaps.
    pub seq: u64,
    /// The entity.
    pub entity: EntityKey,
    /// What it said.
    pub payload: Bytes,
}
impl Row for FeedEntry {}

impl IndexUpdate {
    /// Whether it does nothing.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.feed_payloads().next().is_none()
    }

    /// All its news, in their order.
    pub fn feed_payloads(&self) -> impl Iterator<Item = &Bytes> {
        self.feed_payload.iter().chain(&self.extra_feed_payloads)
    }

    /// The rows that it puts and deletes in an index whose row [`NEXT_SEQ_KEY`] says `number`. Replicas run this: what it
    /// answers is a format.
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

/// The index of a kind in a shard.
pub fn entity_id(kind: EntityKind, shard: u16) -> EntityId {
    EntityId::new(INDEX_KIND, &format!("{}/{shard}", kind.0)).expect("two numbers are a key")
}

/// Whose shard's index that is; `None` where it is none.
pub fn shard(index: &EntityId) -> Option<u16> {
    let key = (index.kind == INDEX_KIND).then(|| index.key.as_str())?;
    key.split_once('/')?.1.parse().ok()
}

/// The entries in these ranges of keys, range by range and ascending in each.
///
/// # Errors
/// See [`TxnError`].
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

/// The number that the next news has.
///
/// # Errors
/// See [`TxnError`].
pub fn next_seq(txn: &mut Transaction<'_>) -> Result<u64, TxnError> {
    Ok(txn.get::<i64>(NEXT_SEQ_KEY)?.unwrap_or_default().cast_unsigned())
}

/// At most so many news from number `from` on; `None` where that one is no more among the last [`MAX_FEED_ENTRIES`].
///
/// # Errors
/// See [`TxnError`].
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
