//! The memtable: an in-memory buffer of row changes that have not been written to the store.

pub(crate) mod set;

use std::{
    cmp::Ordering,
    collections::{
        BTreeMap,
        btree_map::{Entry, OccupiedEntry, Range},
    },
    ops::Deref,
};

use bytes::Bytes;
use smallvec::SmallVec;

/// A key in a B-tree, stored inline in the nodes so that comparisons do not follow pointers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RowKey {
    /// The key's first 8 bytes as an integer, padded with zeros. Most key comparisons need only
    /// this integer, so they do not have to read a long key from the heap.
    prefix: u64,
    /// The full row key. A key of up to 40 bytes is stored without a heap allocation. This size is
    /// a multiple of the word size and fits the keys of all stored messages. Most keys of other
    /// application data are longer.
    bytes: SmallVec<u8, 40>,
}

impl RowKey {
    pub(super) fn new(key: &[u8]) -> Self {
        let prefix = key.first_chunk().copied().unwrap_or_else(|| {
            let mut prefix = [0; 8];
            prefix[..key.len()].copy_from_slice(key);
            prefix
        });
        Self { prefix: u64::from_be_bytes(prefix), bytes: SmallVec::from(key) }
    }
}

/// Orders keys lexicographically by their bytes.
impl Ord for RowKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.prefix.cmp(&other.prefix).then_with(|| self.bytes[..].cmp(&other.bytes))
    }
}

impl PartialOrd for RowKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Deref for RowKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Estimated memory that each memtable row uses in addition to its key and value. This covers the
/// `Bytes` handle, the key struct, and the row's share of a B-tree node that is two-thirds full.
const ROW_OVERHEAD_BYTES: usize = 160;

/// A change to one row that is held in memory. It overrides the row's older versions, both in an
/// older memtable and in the state store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MemtableEntry {
    /// A newly inserted row. No older memtable and no store has this key, so deleting the row can
    /// simply remove this entry.
    New(Bytes),
    /// A new value for a row that may already exist in an older memtable or in the state store.
    Put(Bytes),
    /// Marks the row as deleted. This hides any value that it has in an older memtable or in the
    /// state store.
    Delete,
}

impl MemtableEntry {
    /// Returns the row's value, or `None` for a tombstone.
    pub(super) fn value(&self) -> Option<&Bytes> {
        match self {
            Self::New(value) | Self::Put(value) => Some(value),
            Self::Delete => None,
        }
    }

    fn into_value(self) -> Option<Bytes> {
        match self {
            Self::New(value) | Self::Put(value) => Some(value),
            Self::Delete => None,
        }
    }
}

/// Sorted row changes and their approximate memory usage.
#[derive(Debug, Default)]
pub(crate) struct Memtable {
    changes: BTreeMap<RowKey, MemtableEntry>,
    bytes: usize,
    may_have_tombstones: bool,
}

impl Memtable {
    pub(super) fn changes(&self) -> &BTreeMap<RowKey, MemtableEntry> {
        &self.changes
    }

    /// Returns the approximate memory usage in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&MemtableEntry> {
        self.changes.get(&RowKey::new(key))
    }

    /// Returns this memtable's row changes for the keys with `from <= key < to`.
    pub(super) fn range(&self, from: &[u8], to: &[u8]) -> Range<'_, RowKey, MemtableEntry> {
        self.changes.range(RowKey::new(from)..RowKey::new(to))
    }

    /// Returns `false` if the memtable definitely contains no [`MemtableEntry::Delete`].
    pub(super) fn may_have_tombstones(&self) -> bool {
        self.may_have_tombstones
    }

    /// Sets `key` to `value`. `frozen_change` is the change to the same key, if any, in the older
    /// memtable that is waiting to be written to disk.
    pub(super) fn put(&mut self, key: &[u8], value: Bytes, frozen_change: Option<&MemtableEntry>) {
        let key_bytes = key.len();
        let value_bytes = value.len();
        match self.changes.entry(RowKey::new(key)) {
            Entry::Occupied(mut row) => {
                let old_bytes = row.get().value().map_or(0, Bytes::len);
                let change = match row.get() {
                    MemtableEntry::New(_) => MemtableEntry::New(value),
                    MemtableEntry::Put(_) | MemtableEntry::Delete => MemtableEntry::Put(value),
                };
                row.insert(change);
                self.bytes = self.bytes - old_bytes + value_bytes;
            }
            Entry::Vacant(row) => {
                // Treat the row as new if the older, read-only memtable deletes this key. That
                // memtable is written to the store first, so the store will not have the row when
                // this change is written.
                let absent = matches!(frozen_change, Some(MemtableEntry::Delete));
                row.insert(if absent {
                    MemtableEntry::New(value)
                } else {
                    MemtableEntry::Put(value)
                });
                self.bytes += key_bytes + value_bytes + ROW_OVERHEAD_BYTES;
            }
        }
    }

    /// Inserts a key that the caller guarantees is absent from the memtables and the store.
    pub(super) fn put_new(
        &mut self,
        key: &[u8],
        value: Bytes,
        frozen_change: Option<&MemtableEntry>,
    ) {
        if matches!(frozen_change, Some(MemtableEntry::New(_) | MemtableEntry::Put(_))) {
            return self.put(key, value, frozen_change);
        }
        let row_bytes = key.len() + value.len() + ROW_OVERHEAD_BYTES;
        match self.changes.entry(RowKey::new(key)) {
            Entry::Vacant(row) => {
                row.insert(MemtableEntry::New(value));
                self.bytes += row_bytes;
            }
            Entry::Occupied(_) => self.put(key, value, frozen_change),
        }
    }

    /// Deletes `key`. `frozen_change` is the change to the same key, if any, in the older memtable
    /// that is waiting to be written to disk.
    pub(super) fn delete(&mut self, key: &[u8], frozen_change: Option<&MemtableEntry>) {
        self.may_have_tombstones = true;
        match self.changes.entry(RowKey::new(key)) {
            Entry::Occupied(row) => {
                let (_, freed) = delete_entry(row);
                self.bytes -= freed;
            }
            Entry::Vacant(row) => {
                if !matches!(frozen_change, Some(MemtableEntry::Delete)) {
                    row.insert(MemtableEntry::Delete);
                    self.bytes += key.len() + ROW_OVERHEAD_BYTES;
                }
            }
        }
    }

    /// Deletes `key` and returns its previous value. Returns `Some(None)` if the row was already
    /// deleted. Returns `None`, and changes nothing, if this memtable has no entry for the key.
    pub(super) fn take(&mut self, key: &[u8]) -> Option<Option<Bytes>> {
        let Entry::Occupied(row) = self.changes.entry(RowKey::new(key)) else { return None };
        self.may_have_tombstones = true;
        let (value, freed) = delete_entry(row);
        self.bytes -= freed;
        Some(value)
    }
}

/// Deletes a row from the memtable. A row that exists only in this memtable is removed, and any
/// other row is replaced by a deletion marker. Returns the old value and the number of bytes freed.
fn delete_entry(mut row: OccupiedEntry<'_, RowKey, MemtableEntry>) -> (Option<Bytes>, usize) {
    if matches!(row.get(), MemtableEntry::New(_)) {
        let (key, change) = row.remove_entry();
        let value = change.into_value();
        let row_bytes = key.len() + value.as_ref().map_or(0, Bytes::len) + ROW_OVERHEAD_BYTES;
        return (value, row_bytes);
    }
    let value = row.insert(MemtableEntry::Delete).into_value();
    let value_bytes = value.as_ref().map_or(0, Bytes::len);
    (value, value_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(text: &'static str) -> &'static [u8] {
        text.as_bytes()
    }

    fn bytes(text: &'static str) -> Bytes {
        Bytes::from_static(text.as_bytes())
    }

    #[test]
    fn row_keys_sort_lexicographically() {
        let mut keys = vec![Vec::new()];
        for length in [1, 7, 8, 9, 40, 41] {
            for index in [0, length / 2, length - 1] {
                for byte in [0, 1, 0x80, 0xff] {
                    let mut key = vec![7; length];
                    key[index] = byte;
                    keys.push(key);
                }
            }
        }
        keys.extend((1..10).map(|length| vec![0; length]));
        for a in &keys {
            for other in &keys {
                assert_eq!(RowKey::new(a).cmp(&RowKey::new(other)), a.cmp(other));
            }
        }
    }

    #[test]
    fn deleting_new_row_leaves_no_tombstone() {
        let mut memtable = Memtable::default();
        memtable.put_new(key("k"), bytes("v"), None);
        memtable.put(key("k"), bytes("longer"), None);
        memtable.delete(key("k"), None);
        assert!(memtable.changes().is_empty());
        assert_eq!(memtable.bytes(), 0);
    }

    #[test]
    fn take_leaves_same_state_as_delete() {
        for write in [
            |memtable: &mut Memtable| memtable.put_new(b"k", bytes("v"), None),
            |memtable: &mut Memtable| memtable.put(b"k", bytes("v"), None),
            |memtable: &mut Memtable| memtable.delete(b"k", None),
            |_: &mut Memtable| {},
        ] {
            let (mut taken, mut deleted) = (Memtable::default(), Memtable::default());
            write(&mut taken);
            write(&mut deleted);
            let before = deleted.get(b"k").map(|change| change.value().cloned());
            assert_eq!(taken.take(b"k"), before);
            if before.is_some() {
                deleted.delete(key("k"), None);
            }
            assert_eq!((taken.changes(), taken.bytes()), (deleted.changes(), deleted.bytes()));
        }
    }

    #[test]
    fn deleting_possibly_stored_row_leaves_tombstone() {
        let mut memtable = Memtable::default();
        memtable.put(key("k"), bytes("v"), None);
        memtable.delete(key("k"), None);
        assert_eq!(memtable.get(b"k"), Some(&MemtableEntry::Delete));
        memtable.put(key("k"), bytes("v"), None);
        assert_eq!(memtable.get(b"k"), Some(&MemtableEntry::Put(bytes("v"))));
    }

    #[test]
    fn row_deleted_in_frozen_memtable_counts_as_absent() {
        let mut memtable = Memtable::default();
        memtable.delete(key("k"), Some(&MemtableEntry::Delete));
        assert!(memtable.changes().is_empty());
        memtable.put(key("k"), bytes("v"), Some(&MemtableEntry::Delete));
        memtable.delete(key("k"), Some(&MemtableEntry::Delete));
        assert!(memtable.changes().is_empty());
    }

    #[test]
    fn put_new_of_existing_row_behaves_like_put() {
        let mut memtable = Memtable::default();
        memtable.put_new(key("k"), bytes("v"), Some(&MemtableEntry::Put(bytes("old"))));
        memtable.delete(key("k"), Some(&MemtableEntry::Put(bytes("old"))));
        assert_eq!(memtable.get(b"k"), Some(&MemtableEntry::Delete));
    }
}
