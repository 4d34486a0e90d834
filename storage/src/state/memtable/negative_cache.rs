//! A cache of key ranges that are known to have no rows in the state store.
//!
//! Many lookups find nothing, such as checks whether a record is new or a timer is due. A memtable
//! cannot show that a row is absent from the store, so each such lookup would decrypt a page from
//! disk. Caching helps because the same key or a nearby key is usually looked up again soon.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::state::keys::StoreKeyRange;

/// Maximum number of empty key ranges that are cached per Raft group. A full cache uses about 100
/// KiB. This is enough for about 200 frequently used accounts or similar objects, with two ranges
/// each.
const MAX_ENTRIES: usize = 384;

/// A cache of key ranges that are known to have no rows in the state store.
///
/// While a checkpoint is being written, it may add rows to a range that is cached as empty. Reads
/// still find those rows, because they check the checkpoint's memtable before this cache. When the
/// checkpoint is finished, its memtable is dropped and this cache is cleared.
#[derive(Default)]
pub(crate) struct NegativeCache(Mutex<BTreeMap<Bytes, Bytes>>);

impl NegativeCache {
    /// Returns `true` if `key` is in a cached empty range, which means that the state store has no
    /// row with this key.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.matches_gap(key, |end| key < end)
    }

    /// Returns `true` if the store is known to have no rows with `from <= key < to`.
    pub(crate) fn contains_range(&self, from: &[u8], to: &[u8]) -> bool {
        self.matches_gap(from, |end| to <= end)
    }

    /// Caches a range that the store reported as empty. Clears the cache first if it is full.
    pub(crate) fn insert(&self, gap: StoreKeyRange) {
        let mut gaps = self.0.lock();
        if gaps.len() == MAX_ENTRIES {
            gaps.clear();
        }
        gaps.insert(gap.from, gap.to);
    }

    fn matches_gap(&self, from: &[u8], accepts_end: impl FnOnce(&[u8]) -> bool) -> bool {
        let gaps = self.0.lock();
        let preceding =
            gaps.range::<[u8], _>((Bound::Unbounded, Bound::Included(from))).next_back();
        preceding.is_some_and(|(_, end)| accepts_end(end))
    }
}
