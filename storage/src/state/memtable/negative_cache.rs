//! A cache of key ranges that are known to be empty in the store.
//!
//! Many lookups miss, such as checks for a new record or a due timer. The memtables cannot serve a
//! miss, so each one would decrypt a page. The same key or a nearby one is usually looked up again
//! soon.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::state::keys::StoreKeyRange;

/// Maximum cached ranges per group, using about 100 KiB. This allows two ranges each for about 200
/// frequently used entities.
const MAX_ENTRIES: usize = 384;

/// Key ranges known to be empty in the store.
///
/// The cache is cleared when the frozen memtable is dropped. Until then, any row committed into a
/// cached range is also in that memtable.
#[derive(Default)]
pub(crate) struct NegativeCache(Mutex<BTreeMap<Bytes, Bytes>>);

impl NegativeCache {
    /// Returns `true` if the store is known to have no row at `key`.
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
