//! The row ranges that a transaction has fetched from its entity.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{ClockOffsets, Epoch};

/// A key that sorts after every valid row key.
pub(super) const KEY_SPACE_END: Bytes = Bytes::from_static(&[0xff; super::MAX_ROW_KEY_BYTES + 1]);

/// A range of rows with `from <= key < to`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowRange {
    /// The inclusive start key.
    pub from: Bytes,
    /// The exclusive end key.
    pub to: Bytes,
    /// The maximum number of rows to return.
    pub limit: u16,
}

impl RowRange {
    /// Returns the range that covers all rows of an entity.
    pub fn all() -> Self {
        Self { from: Bytes::new(), to: KEY_SPACE_END, limit: u16::MAX }
    }

    /// Returns the range that covers only `key`.
    pub fn single(key: impl AsRef<[u8]>) -> Self {
        let to = Bytes::from([key.as_ref(), &[0]].concat());
        Self { from: to.slice(..to.len() - 1), to, limit: 1 }
    }

    /// Creates a range of up to `limit` rows with `from <= key < to`. The limit is capped at
    /// 65,535.
    pub fn new(from: impl Into<Bytes>, to: impl Into<Bytes>, limit: usize) -> Self {
        Self { from: from.into(), to: to.into(), limit: u16::try_from(limit).unwrap_or(u16::MAX) }
    }

    /// Creates a range of up to `limit` rows whose keys start with `prefix`.
    pub fn with_prefix(prefix: &[u8], limit: usize) -> Self {
        let to = match prefix.iter().rposition(|byte| *byte < 0xff) {
            Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat().into(),
            None => KEY_SPACE_END,
        };
        Self::new(prefix.to_vec(), to, limit)
    }

    /// Returns `true` if the range covers exactly one key.
    pub fn is_single(&self) -> bool {
        self.to.split_last() == Some((&0, &self.from))
    }

    /// Returns a copy of the range that ends at the key `last`, inclusive.
    #[must_use]
    pub fn up_to(&self, last: &[u8]) -> Self {
        Self { to: [last, &[0]].concat().into(), ..self.clone() }
    }
}

/// A shard leader's response to a read of an entity's rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntityView {
    /// The entity's version, or 0 if the entity has no rows. The shard gives each change an
    /// increasing number, and an entity's version is the number of its latest change.
    pub version: u64,
    /// The shard time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// The key ranges for which this response contains every row. They include at least the start
    /// of the first range that was requested.
    pub ranges: Vec<RowRange>,
    /// The keys and values of all rows in `ranges`.
    pub rows: Vec<(Bytes, Bytes)>,
    /// The offsets that convert `now_ms`, which is a shard time, to a calendar date.
    pub offsets: ClockOffsets,
    /// The epoch of the shard.
    pub epoch: Epoch,
}

/// The rows that a transaction has fetched, normally all from one version of the entity.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadSet {
    version: u64,
    /// The shard time when rows were last fetched. `None` before the first fetch.
    pub(super) now_ms: Option<u64>,
    pub(super) offsets: ClockOffsets,
    pub(super) epoch: Epoch,
    /// Whether the entity has too many rows to fetch all of them.
    pub(super) is_large: bool,
    /// Whether rows that were fetched before a change to the entity may be combined with rows that
    /// were fetched after it.
    allows_mixed_versions: bool,
    /// The key ranges whose rows have been fetched. The ranges are sorted, and ranges that overlap
    /// or touch are merged.
    ranges: Vec<RowRange>,
    rows: BTreeMap<Bytes, Bytes>,
}

impl ReadSet {
    pub(super) fn new(is_large: bool) -> Self {
        Self { is_large, ..Self::default() }
    }

    /// Creates an empty set of fetched rows for a read-only transaction.
    pub(super) fn read_only(is_large: bool) -> Self {
        Self { allows_mixed_versions: is_large, ..Self::new(is_large) }
    }

    pub(super) fn version(&self) -> u64 {
        self.version
    }

    /// Adds newly fetched rows. If the entity has changed since the last fetch, first discards the
    /// earlier rows, unless `allows_mixed_versions` is set.
    pub(super) fn merge(&mut self, view: EntityView) {
        if self.version != view.version && !self.allows_mixed_versions {
            *self = Self::new(self.is_large);
        }
        self.version = view.version;
        self.now_ms = Some(view.now_ms);
        self.offsets = view.offsets;
        self.epoch = view.epoch;
        self.rows.extend(view.rows);
        self.ranges.extend(view.ranges);
        self.ranges.sort_by(|a, b| a.from.cmp(&b.from));
        self.ranges.dedup_by(|next, previous| {
            let touches = next.from <= previous.to;
            if touches && next.to > previous.to {
                previous.to = next.to.clone();
            }
            touches
        });
    }

    /// Returns the total size of the fetched rows, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.rows.iter().map(|(key, value)| key.len() + value.len()).sum()
    }

    /// Returns the end of the already fetched key range that contains `key`, or `None` if no
    /// fetched range contains `key`.
    pub(super) fn covered_until(&self, key: &[u8]) -> Option<&Bytes> {
        let range = self.ranges.iter().find(|range| &range.from[..] <= key && key < &range.to[..]);
        range.map(|range| &range.to)
    }

    /// Returns the part of `range` whose rows have not been fetched from the leader yet, or `None`
    /// if no more rows are needed.
    pub(super) fn missing_range(&self, range: RowRange) -> Option<RowRange> {
        let from = self.covered_until(&range.from).unwrap_or(&range.from);
        if *from >= range.to {
            return None;
        }
        let limit = usize::from(range.limit);
        let remaining = limit - self.range(&range.from, from).take(limit).count();
        (remaining > 0).then(|| RowRange::new(from.clone(), range.to.clone(), remaining))
    }

    /// Returns the fetched row at `key`.
    pub(super) fn get(&self, key: &[u8]) -> Option<&Bytes> {
        self.rows.get(key)
    }

    /// Returns the fetched rows with `from <= key < to`.
    pub(super) fn range(&self, from: &[u8], to: &[u8]) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        let after = self
            .rows
            .range::<[u8], _>((std::ops::Bound::Included(from), std::ops::Bound::Unbounded));
        after.take_while(move |(key, _)| &key[..] < to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(
        version: u64,
        from: &'static str,
        to: &'static str,
        keys: &[&'static str],
    ) -> EntityView {
        let ranges = vec![RowRange::new(from, to, usize::MAX)];
        let rows = keys.iter().map(|key| (Bytes::from_static(key.as_bytes()), "x".into()));
        EntityView {
            version,
            now_ms: 5,
            ranges,
            rows: rows.collect(),
            offsets: ClockOffsets::default(),
            epoch: Epoch::FIRST,
        }
    }

    #[test]
    fn adjacent_ranges_are_merged() {
        let mut read_set = ReadSet::default();
        assert_eq!(read_set.covered_until(b"b"), None);
        read_set.merge(view(3, "b", "d", &["b"]));
        read_set.merge(view(3, "f", "h", &[]));
        assert_eq!(read_set.covered_until(b"c").unwrap(), "d");
        assert_eq!(read_set.covered_until(b"d"), None);
        read_set.merge(view(3, "c", "f", &["e"]));
        assert_eq!(read_set.covered_until(b"b").unwrap(), "h");
        assert_eq!(read_set.range(b"b", b"z").count(), 2);
        assert_eq!(read_set.range(b"c", b"e").count(), 0);
    }

    #[test]
    fn new_version_discards_read_set() {
        let mut read_set = ReadSet::default();
        read_set.merge(view(3, "b", "d", &["b"]));
        read_set.merge(view(4, "x", "z", &[]));
        assert_eq!((read_set.version(), read_set.covered_until(b"b")), (4, None));
        assert_eq!(read_set.get(b"b"), None);
    }
}
