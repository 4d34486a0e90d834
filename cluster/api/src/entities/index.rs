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
//!
//! # Shard splits
//!
//! A split replaces a shard's index with two indexes that have new ids. A read of the old id then
//! fails with [`super::EntityError::IndexSplit`], so that it cannot return only half of the
//! entries. The reader continues in each of the [`super::Entities::index_parts`], at the key or
//! feed sequence number that it had reached.

use bytes::Bytes;

pub use super::index_rows::{
    FeedEntry, IndexEntry, IndexUpdate, MAX_FEED_ENTRIES, NEXT_SEQ_KEY, filter_row,
};
use super::{
    EntityId, EntityKind, RowRange, Transaction, TxnError,
    index_rows::{entry_key, feed_key},
};

/// The entity kind that is reserved for indexes.
pub const INDEX_KIND: EntityKind = EntityKind(0);

/// The parts of an index's entity id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexId {
    /// The kind of the indexed entities.
    pub kind: EntityKind,
    /// The shard that stores the index.
    pub shard: u16,
    /// The end of the shard's slot range, or `None` if the shard never took part in a split. Each
    /// split changes this value, so an id always stands for the same set of entities.
    pub end_slot: Option<u16>,
}

impl IndexId {
    /// Parses an entity id. Returns `None` if the id does not belong to an index.
    pub fn parse(index: &EntityId) -> Option<Self> {
        let key = (index.kind == INDEX_KIND).then(|| index.key.as_str())?;
        let mut numbers = key.splitn(3, '/').map(str::parse);
        let (kind, shard) = (EntityKind(numbers.next()?.ok()?), numbers.next()?.ok()?);
        Some(Self { kind, shard, end_slot: numbers.next().transpose().ok()? })
    }

    /// Returns the entity id under which the index is read and watched.
    pub fn entity_id(self) -> EntityId {
        let Self { kind: EntityKind(kind), shard, end_slot } = self;
        let key = match end_slot {
            Some(end_slot) => format!("{kind}/{shard}/{end_slot}"),
            None => format!("{kind}/{shard}"),
        };
        EntityId::new(INDEX_KIND, &key).expect("numbers and slashes form a valid entity key")
    }
}

/// Returns the entity id of the index for `kind` on a shard that never took part in a split.
pub fn entity_id(kind: EntityKind, shard: u16) -> EntityId {
    IndexId { kind, shard, end_slot: None }.entity_id()
}

/// Returns the shard of an index, or `None` if the id does not belong to an index.
pub fn shard(index: &EntityId) -> Option<u16> {
    IndexId::parse(index).map(|index| index.shard)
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

/// Returns the sequence number that the next entry in the index's feed (its ordered event log) will
/// get.
///
/// # Errors
/// Returns a [`TxnError`] if the row is not fetched yet or cannot be decoded.
pub fn next_seq(txn: &mut Transaction<'_>) -> Result<u64, TxnError> {
    Ok(txn.get::<i64>(NEXT_SEQ_KEY)?.unwrap_or_default().cast_unsigned())
}

/// Returns up to `limit` entries of the index's feed (its ordered event log), starting at sequence
/// number `from`.
///
/// The feed keeps only the last [`MAX_FEED_ENTRIES`] entries. Returns `None` if entry `from` has
/// already been deleted.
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
