//! What the one who runs a change knows of its entity: ranges of rows, all as of one version.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::ClockOffsets;

/// Behind every key of a row: longer than any.
pub(super) const KEY_SPACE_END: Bytes = Bytes::from_static(&[0xff; super::MAX_ROW_KEY_BYTES + 1]);

/// Rows that a run asked for: those at `from <= key < to`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowRange {
    /// The first key.
    pub from: Bytes,
    /// The first key that is not wanted.
    pub to: Bytes,
    /// The first so many of them will do.
    pub limit: u16,
}

impl RowRange {
    /// All of an entity's rows.
    pub fn all() -> Self {
        Self { from: Bytes::new(), to: KEY_SPACE_END, limit: u16::MAX }
    }

    /// The row at `key`.
    pub fn single(key: impl AsRef<[u8]>) -> Self {
        let to = Bytes::from([key.as_ref(), &[0]].concat());
        Self { from: to.slice(..to.len() - 1), to, limit: 1 }
    }

    /// At most so many rows with `from <= key < to`, and no more than 65,535.
    pub fn new(from: impl Into<Bytes>, to: impl Into<Bytes>, limit: usize) -> Self {
        Self { from: from.into(), to: to.into(), limit: u16::try_from(limit).unwrap_or(u16::MAX) }
    }

    /// At most so many rows whose keys begin so.
    pub fn with_prefix(prefix: &[u8], limit: usize) -> Self {
        let to = match prefix.iter().rposition(|byte| *byte < 0xff) {
            Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat().into(),
            None => KEY_SPACE_END,
        };
        Self::new(prefix.to_vec(), to, limit)
    }

    /// Whether there is room for no other key than the first.
    pub fn is_single(&self) -> bool {
        self.to.split_last() == Some((&0, &self.from))
    }

    /// The same up to this key, with it.
    #[must_use]
    pub fn up_to(&self, last: &[u8]) -> Self {
        Self { to: [last, &[0]].concat().into(), ..self.clone() }
    }
}

/// What an entity's leader tells of its rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntityView {
    /// Which change of the entity's shard was its last; 0 where it has no rows.
    pub version: u64,
    /// Shard time, milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// The ranges that are told, at least the beginning of the first that was wanted: there are no other rows in them.
    pub ranges: Vec<RowRange>,
    /// Their rows.
    pub rows: Vec<(Bytes, Bytes)>,
    /// Converts `now_ms` to dates. Zero, and omitted, until [`crate::Feature::ClockJumps`] is on.
    #[serde(default, skip_serializing_if = "ClockOffsets::is_zero")]
    pub offsets: ClockOffsets,
}

/// See the module.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadSet {
    version: u64,
    /// Nothing is known before this is.
    pub(super) now_ms: Option<u64>,
    pub(super) offsets: ClockOffsets,
    /// Whether the entity is too large to be asked for as a whole.
    pub(super) is_large: bool,
    /// Whether rows of several versions will do.
    allows_mixed_versions: bool,
    /// Ascending, without touching each other.
    ranges: Vec<RowRange>,
    rows: BTreeMap<Bytes, Bytes>,
}

impl ReadSet {
    pub(super) fn new(is_large: bool) -> Self {
        Self { is_large, ..Self::default() }
    }

    /// For whoever changes nothing.
    pub(super) fn read_only(is_large: bool) -> Self {
        Self { allows_mixed_versions: is_large, ..Self::new(is_large) }
    }

    pub(super) fn version(&self) -> u64 {
        self.version
    }

    /// Takes in what was told; what was known of another version is void.
    pub(super) fn merge(&mut self, view: EntityView) {
        if self.version != view.version && !self.allows_mixed_versions {
            *self = Self::new(self.is_large);
        }
        self.version = view.version;
        self.now_ms = Some(view.now_ms);
        self.offsets = view.offsets;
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

    /// Bytes of the rows that are known.
    pub(super) fn bytes(&self) -> usize {
        self.rows.iter().map(|(key, value)| key.len() + value.len()).sum()
    }

    /// Up to where all rows from `key` on are known; `None` where `key` itself is not.
    pub(super) fn covered_until(&self, key: &[u8]) -> Option<&Bytes> {
        let range = self.ranges.iter().find(|range| &range.from[..] <= key && key < &range.to[..]);
        range.map(|range| &range.to)
    }

    /// What is not known yet of these rows.
    pub(super) fn missing_range(&self, range: RowRange) -> Option<RowRange> {
        let from = self.covered_until(&range.from).unwrap_or(&range.from);
        if *from >= range.to {
            return None;
        }
        let limit = usize::from(range.limit);
        let remaining = limit - self.range(&range.from, from).take(limit).count();
        (remaining > 0).then(|| RowRange::new(from.clone(), range.to.clone(), remaining))
    }

    /// A row that is known.
    pub(super) fn get(&self, key: &[u8]) -> Option<&Bytes> {
        self.rows.get(key)
    }

    /// The rows that are known at `from <= key < to`.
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
