//! A bounded table for the state of per-client limits.
//!
//! The table is set-associative, like a CPU cache. A keyed hash assigns each key to a small set,
//! and a new key in a full set replaces the entry that matters least. A new client is therefore
//! always tracked, and a heavy user is forgotten only if all other users in its set are heavier. A
//! [`Cache`](crate::Cache) would not do, because a flood of new keys would evict the heavy users
//! too.

use std::{
    collections::HashMap,
    hash::{BuildHasher, Hash, RandomState},
    sync::atomic::{AtomicUsize, Ordering},
};

use parking_lot::{Mutex, MutexGuard};

use crate::TableMetrics;

/// Number of lock stripes. Locks are held for well under 1 µs, so 16 stripes keep contention low.
const STRIPES: usize = 16;
/// Maximum entries per set. With 16, hardly any set overflows before the table is half full.
const WAYS: usize = 16;

/// The secret hash of a key. Clients cannot cause collisions, and 64 bits make accidents
/// negligible.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct KeyHash(u64);

/// Sets by their number. They are allocated on demand, because most tables stay small.
type Sets<V> = HashMap<u64, Vec<(KeyHash, V)>>;

/// A concurrent map with a fixed maximum size, whose operations take constant time even when it is
/// full.
///
/// The hasher `S` decides which entries compete for space. A simulation needs a hasher without a
/// random seed, which is safe only if the keys are keyed hashes already.
#[derive(derive_more::Debug)]
#[debug("LimitTable {{ .. }}")]
pub struct LimitTable<V, S = RandomState> {
    hasher: S,
    set_count: u64,
    stripes: [Mutex<Sets<V>>; STRIPES],
    len: AtomicUsize,
    metrics: TableMetrics,
}

impl<V: Clone, S: BuildHasher + Default> LimitTable<V, S> {
    /// Creates a table for about `capacity` entries. `name` is its label in the metrics.
    pub fn new(name: &'static str, capacity: usize) -> Self {
        let set_count = capacity.div_ceil(WAYS).max(1);
        Self {
            hasher: S::default(),
            set_count: set_count as u64,
            stripes: std::array::from_fn(|_| Mutex::default()),
            len: AtomicUsize::new(0),
            metrics: TableMetrics::new(name, set_count * WAYS),
        }
    }

    /// Returns the hash by which the other methods identify `key`.
    pub fn hash(&self, key: impl Hash) -> KeyHash {
        KeyHash(self.hasher.hash_one(key))
    }

    /// Returns a copy of the value of `key`.
    pub fn get(&self, key: KeyHash) -> Option<V> {
        self.update_existing(key, |value| value.clone())
    }

    /// Calls `change` with the value of `key`, if the table has one.
    pub fn update_existing<R>(&self, key: KeyHash, change: impl FnOnce(&mut V) -> R) -> Option<R> {
        let (mut sets, number) = self.lock_set(key);
        let entry = sets.get_mut(&number).into_iter().flatten().find(|(stored, _)| *stored == key);
        self.metrics.record_lookup(entry.is_some());
        entry.map(|(_, value)| change(value))
    }

    /// Calls `change` with the value of `key`, which starts as `initial` if the key is new.
    ///
    /// A new key replaces an entry whose `importance` is 0, or the least important entry if the set
    /// is full.
    pub fn update<R>(
        &self,
        key: KeyHash,
        initial: V,
        importance: impl Fn(&V) -> u64,
        change: impl FnOnce(&mut V) -> R,
    ) -> R {
        let (mut sets, number) = self.lock_set(key);
        let set = sets.entry(number).or_default();
        let index = set.iter().position(|(stored, _)| *stored == key);
        self.metrics.record_lookup(index.is_some());
        let index = index.unwrap_or_else(|| {
            match set.iter().map(|(_, value)| importance(value)).zip(0..).min() {
                Some((least, index)) if least == 0 || set.len() == WAYS => {
                    set.swap_remove(index);
                }
                _ => {
                    set.reserve_exact(1);
                    self.metrics.set_len(self.len.fetch_add(1, Ordering::Relaxed) + 1);
                }
            }
            set.push((key, initial));
            set.len() - 1
        });
        change(&mut set[index].1)
    }

    /// Returns the number of entries that the table can hold.
    pub fn capacity(&self) -> usize {
        self.metrics.capacity()
    }

    /// Locks the stripe that holds the set of `key`, and returns it with the number of that set.
    fn lock_set(&self, key: KeyHash) -> (MutexGuard<'_, Sets<V>>, u64) {
        let number = key.0 % self.set_count;
        (self.stripes[number as usize % STRIPES].lock(), number)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;

    const CAPACITY: usize = 1_600;

    #[test]
    fn full_table_stays_bounded_and_examines_one_set_per_new_key() {
        let recorder = PrometheusBuilder::new().build_recorder();
        let _guard = metrics::set_default_local_recorder(&recorder);
        let table: LimitTable<()> = LimitTable::new("test", CAPACITY);
        for key in 0..10 * CAPACITY {
            let examined = Cell::new(0);
            let importance = |_: &()| {
                examined.set(examined.get() + 1);
                1
            };
            table.update(table.hash(key), (), importance, |()| {});
            assert!(examined.get() <= WAYS);
        }
        let kept = (0..10 * CAPACITY).filter_map(|key| table.get(table.hash(key))).count();
        assert_eq!(kept, CAPACITY);
        let rendered = recorder.handle().render();
        for line in [
            r#"heliograph_cache_entries{table="test"} 1600"#,
            r#"heliograph_cache_lookups_total{table="test",result="hit"} 1600"#,
        ] {
            assert!(rendered.lines().any(|rendered| rendered == line), "{line}\n{rendered}");
        }
    }

    #[test]
    fn flood_of_light_keys_is_tracked_and_evicts_no_heavy_key() {
        let table: LimitTable<u64> = LimitTable::new("test", CAPACITY);
        for key in 0..10 * CAPACITY {
            let usage = if key < 100 { 2 } else { 1 };
            table.update(table.hash(key), usage, |usage| *usage, |_| {});
            assert_eq!(table.get(table.hash(key)), Some(usage));
        }
        assert!((0..100_usize).all(|key| table.get(table.hash(key)) == Some(2)));
    }
}
