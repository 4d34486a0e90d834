//! Ranges of keys in which the store has no row of a group.
//!
//! Much that is looked for is not there: a record that is new, a timer that is due. The overlay has nothing to say of it, and
//! the store opens a page for each answer. The same is mostly asked again soon, or something right beside it.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use parking_lot::Mutex;

use super::keys::KeyRange;

/// Gaps of one group: two for each of some hundred entities in demand, and about 100 KiB.
const GAPS_MAX: usize = 384;

/// See the module. They hold until the frozen layer is dropped: what a commit puts into them meanwhile, that layer has too.
#[derive(Default)]
pub(super) struct Gaps(Mutex<BTreeMap<Bytes, Bytes>>);

impl Gaps {
    /// Whether the store is known to have no row at `key`.
    pub(super) fn contain(&self, key: &[u8]) -> bool {
        self.is_within(key, |end| key < end)
    }

    /// The same of all `from <= key < to`.
    pub(super) fn cover(&self, from: &[u8], to: &[u8]) -> bool {
        self.is_within(from, |end| to <= end)
    }

    /// Notes what the store has said.
    pub(super) fn note(&self, gap: KeyRange) {
        let mut gaps = self.0.lock();
        if gaps.len() == GAPS_MAX {
            gaps.clear();
        }
        gaps.insert(gap.from, gap.to);
    }

    fn is_within(&self, from: &[u8], reaches: impl FnOnce(&[u8]) -> bool) -> bool {
        let gaps = self.0.lock();
        let last = gaps.range::<[u8], _>((Bound::Unbounded, Bound::Included(from))).next_back();
        last.is_some_and(|(_, end)| reaches(end))
    }
}
