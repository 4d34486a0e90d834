//! A bounded table of per-client state, whose operations take constant time even when it is full.
//!
//! The table is set-associative, like a CPU cache. A keyed hash assigns each key to a small set, and
//! a new key in a full set replaces the entry that matters least. A new client is therefore always
//! tracked, and a heavy user is forgotten only if all other users in its set are heavier. An LRU
//! cache would not do, because a flood of new keys would evict the heavy users too.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, Hash, RandomState},
};

use parking_lot::Mutex;

/// Number of lock stripes. Locks are held for well under 1 µs, so 16 stripes keep contention low.
const STRIPES: usize = 16;
/// Number of sets. The table then holds 131,072 keys, over twice the default connection limit.
const SETS: u64 = 8_192;
/// Maximum entries per set. With 16, hardly any set overflows before the table is half full.
const WAYS: usize = 16;

/// The secret hash of a key. Clients cannot cause collisions, and 64 bits make accidents negligible.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeyHash(u64);

type Set<V> = Vec<(KeyHash, V)>;

/// A concurrent map with a fixed maximum size.
pub(crate) struct BoundedTable<V> {
    hasher: RandomState,
    /// The sets by their number. They are allocated on demand, because most tables stay small.
    stripes: [Mutex<HashMap<u64, Set<V>>>; STRIPES],
}

impl<V> Default for BoundedTable<V> {
    fn default() -> Self {
        Self { hasher: RandomState::new(), stripes: std::array::from_fn(|_| Mutex::default()) }
    }
}

impl<V: Clone> BoundedTable<V> {
    pub(crate) fn hash(&self, key: impl Hash) -> KeyHash {
        KeyHash(self.hasher.hash_one(key))
    }

    pub(crate) fn get(&self, key: KeyHash) -> Option<V> {
        let stripe = self.stripes[key.0 as usize % STRIPES].lock();
        let set = stripe.get(&(key.0 % SETS))?;
        set.iter().find(|(stored, _)| *stored == key).map(|(_, value)| value.clone())
    }

    /// Calls `change` with the value of `key`, which starts as `initial` if the key is new.
    ///
    /// A new key replaces an entry whose `importance` is 0, or the least important entry if the set
    /// is full.
    pub(crate) fn update<R>(
        &self,
        key: KeyHash,
        initial: V,
        importance: impl Fn(&V) -> u64,
        change: impl FnOnce(&mut V) -> R,
    ) -> R {
        let mut stripe = self.stripes[key.0 as usize % STRIPES].lock();
        let set = stripe.entry(key.0 % SETS).or_default();
        let index = set.iter().position(|(stored, _)| *stored == key).unwrap_or_else(|| {
            match set.iter().map(|(_, value)| importance(value)).zip(0..).min() {
                Some((least, index)) if least == 0 || set.len() == WAYS => {
                    set.swap_remove(index);
                }
                _ => set.reserve_exact(1),
            }
            set.push((key, initial));
            set.len() - 1
        });
        change(&mut set[index].1)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn full_table_stays_bounded_and_examines_one_set_per_new_key() {
        let (table, capacity) = (BoundedTable::default(), SETS as usize * WAYS);
        for key in 0..2 * capacity {
            let examined = Cell::new(0);
            let importance = |_: &()| {
                examined.set(examined.get() + 1);
                1
            };
            table.update(table.hash(key), (), importance, |()| {});
            assert!(examined.get() <= WAYS);
        }
        let kept = (0..2 * capacity).filter_map(|key| table.get(table.hash(key))).count();
        assert!((capacity * 99 / 100..=capacity).contains(&kept), "{kept}");
    }
}
