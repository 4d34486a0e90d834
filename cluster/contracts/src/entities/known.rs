//! What the one who runs a change knows of its entity: ranges of rows, all as of one version.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::ClockOffsets;

/// Behind every key of a row: longer than any.
pub(super) const END: Bytes = Bytes::from_static(&[0xff; super::ROW_KEY_BYTES_MAX + 1]);

/// Rows that a run asked for: those at `from <= key < to`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Want {
    /// The first key.
    pub from: Bytes,
    /// The first key that is not wanted.
    pub to: Bytes,
    /// The first so many of them will do.
    pub most: u16,
}

impl Want {
    /// All of an entity's rows.
    pub fn all() -> Self {
        Self { from: Bytes::new(), to: END, most: u16::MAX }
    }

    /// The row at `key`.
    pub fn one(key: impl AsRef<[u8]>) -> Self {
        let to = Bytes::from([key.as_ref(), &[0]].concat());
        Self { from: to.slice(..to.len() - 1), to, most: 1 }
    }

    /// At most so many rows with `from <= key < to`, and no more than 65,535.
    pub fn range(from: impl Into<Bytes>, to: impl Into<Bytes>, most: usize) -> Self {
        Self { from: from.into(), to: to.into(), most: u16::try_from(most).unwrap_or(u16::MAX) }
    }

    /// At most so many rows whose keys begin so.
    pub fn prefixed(prefix: &[u8], most: usize) -> Self {
        let to = match prefix.iter().rposition(|byte| *byte < 0xff) {
            Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat().into(),
            None => END,
        };
        Self::range(prefix.to_vec(), to, most)
    }

    /// Whether there is room for no other key than the first.
    pub fn is_one(&self) -> bool {
        self.to.split_last() == Some((&0, &self.from))
    }

    /// The same up to this key, with it.
    #[must_use]
    pub fn until(&self, last: &[u8]) -> Self {
        Self { to: [last, &[0]].concat().into(), ..self.clone() }
    }
}

/// What an entity's leader tells of its rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// Which change of the entity's shard was its last; 0 where it has no rows.
    pub version: u64,
    /// Shard time, milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// The ranges that are told, at least the beginning of the first that was wanted: there are no other rows in them.
    pub told: Vec<Want>,
    /// Their rows.
    pub rows: Vec<(Bytes, Bytes)>,
    /// Converts `now_ms` to dates. Zero, and omitted, until [`crate::Feature::ClockJumps`] is on.
    #[serde(default, skip_serializing_if = "ClockOffsets::is_zero")]
    pub offsets: ClockOffsets,
}

/// See the module.
#[derive(Clone, Debug, Default)]
pub(super) struct Known {
    version: u64,
    /// Nothing is known before this is.
    pub(super) now_ms: Option<u64>,
    pub(super) offsets: ClockOffsets,
    /// Whether the entity is too large to be asked for as a whole.
    pub(super) is_large: bool,
    /// Whether rows of several versions will do.
    is_loose: bool,
    /// Ascending, without touching each other.
    ranges: Vec<Want>,
    rows: BTreeMap<Bytes, Bytes>,
}

impl Known {
    pub(super) fn new(is_large: bool) -> Self {
        Self { is_large, ..Self::default() }
    }

    /// For whoever changes nothing.
    pub(super) fn of_reader(is_large: bool) -> Self {
        Self { is_loose: is_large, ..Self::new(is_large) }
    }

    pub(super) fn version(&self) -> u64 {
        self.version
    }

    /// Takes in what was told; what was known of another version is void.
    pub(super) fn learn(&mut self, view: View) {
        if self.version != view.version && !self.is_loose {
            *self = Self::new(self.is_large);
        }
        self.version = view.version;
        self.now_ms = Some(view.now_ms);
        self.offsets = view.offsets;
        self.rows.extend(view.rows);
        self.ranges.extend(view.told);
        self.ranges.sort_by(|one, other| one.from.cmp(&other.from));
        self.ranges.dedup_by(|next, before| {
            let touches = next.from <= before.to;
            if touches && next.to > before.to {
                before.to = next.to.clone();
            }
            touches
        });
    }

    /// Bytes of the rows that are known.
    pub(super) fn bytes(&self) -> usize {
        self.rows.iter().map(|(key, value)| key.len() + value.len()).sum()
    }

    /// Up to where all rows from `key` on are known; `None` where `key` itself is not.
    pub(super) fn known_to(&self, key: &[u8]) -> Option<&Bytes> {
        let range = self.ranges.iter().find(|range| &range.from[..] <= key && key < &range.to[..]);
        range.map(|range| &range.to)
    }

    /// What is not known yet of these rows.
    pub(super) fn lacks(&self, want: Want) -> Option<Want> {
        let from = self.known_to(&want.from).unwrap_or(&want.from);
        if *from >= want.to {
            return None;
        }
        let most = usize::from(want.most);
        let left = most - self.range(&want.from, from).take(most).count();
        (left > 0).then(|| Want::range(from.clone(), want.to.clone(), left))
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

    fn view(version: u64, from: &'static str, to: &'static str, keys: &[&'static str]) -> View {
        let told = vec![Want::range(from, to, usize::MAX)];
        let rows = keys.iter().map(|key| (Bytes::from_static(key.as_bytes()), "x".into()));
        View { version, now_ms: 5, told, rows: rows.collect(), offsets: ClockOffsets::default() }
    }

    #[test]
    fn ranges_grow_together() {
        let mut known = Known::default();
        assert_eq!(known.known_to(b"b"), None);
        known.learn(view(3, "b", "d", &["b"]));
        known.learn(view(3, "f", "h", &[]));
        assert_eq!(known.known_to(b"c").unwrap(), "d");
        assert_eq!(known.known_to(b"d"), None);
        known.learn(view(3, "c", "f", &["e"]));
        assert_eq!(known.known_to(b"b").unwrap(), "h");
        assert_eq!(known.range(b"b", b"z").count(), 2);
        assert_eq!(known.range(b"c", b"e").count(), 0);
    }

    #[test]
    fn another_version_voids_what_was_known() {
        let mut known = Known::default();
        known.learn(view(3, "b", "d", &["b"]));
        known.learn(view(4, "x", "z", &[]));
        assert_eq!((known.version(), known.known_to(b"b")), (4, None));
        assert_eq!(known.get(b"b"), None);
    }
}
