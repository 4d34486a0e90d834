//! Ranges of keys in which the store has no row of a group.
//!
//! Much that is looked for is not there: a record that is new, a timer that is due. The overlay has nothing to say of it, and
//! the store opens a page for each answer. The same is mostly asked again soon, or something right beside it.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::state::keys::StoreKeyRange;

/// Gaps of one group: two for each of some hundred entities in demand, and about 100 KiB.
const MAX_ENTRIES: usize = 384;

/// See the module. They hold until the frozen layer is dropped: what a commit puts into them meanwhile, that layer has too.
#[derive(Default)]
pub(crate) struct NegativeCache(Mutex<BTreeMap<Bytes, Bytes>>);

impl NegativeCache {
    /// Whether the store is known to have no row at `key`.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.matches_gap(key, |end| key < end)
    }

    /// The same of all `from <= key < to`.
    pub(crate) fn contains_range(&self, from: &[u8], to: &[u8]) -> bool {
        self.matches_gap(from, |end| to <= end)
    }

    /// Notes what the store has said.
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
