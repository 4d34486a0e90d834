//! A concurrent cache with metrics, built on `quick_cache`.

use std::hash::{Hash, RandomState};

use quick_cache::{Equivalent, OptionsBuilder, Weighter, sync::DefaultLifecycle};

use crate::{TableMetrics, TableSpec};

/// The share of a cache that is kept for entries that were used repeatedly. New entries compete for
/// the rest, which must hold a prefetched entry until it is used.
const HOT_SHARE: f64 = 0.8;

/// A cache that evicts rarely used entries when it is full. Each operation except
/// [`clear`](Self::clear) takes amortized constant time.
///
/// Eviction depends only on the order of the operations. It uses no clock and no background thread,
/// so a simulation that uses a cache stays reproducible.
#[derive(derive_more::Debug)]
#[debug("Cache {{ .. }}")]
pub struct Cache<K, V> {
    entries: quick_cache::sync::Cache<K, V, Weigher<K, V>, RandomState>,
    metrics: TableMetrics,
}

struct Weigher<K, V>(fn(&K, &V) -> usize);

impl<K, V> Clone for Weigher<K, V> {
    fn clone(&self) -> Self {
        Self(self.0)
    }
}

impl<K, V> Weighter<K, V> for Weigher<K, V> {
    fn weight(&self, key: &K, value: &V) -> u64 {
        // The library never evicts an entry whose weight is 0.
        (self.0)(key, value).max(1) as u64
    }
}

impl<K: Eq + Hash, V: Clone> Cache<K, V> {
    /// Creates a cache for entries of similar size. Memory is allocated as the cache fills.
    pub fn new(spec: TableSpec) -> Self {
        Self::with_capacity(spec.name, spec.capacity())
    }

    /// Creates a cache with a fixed number of entries, for data that does not grow with the number
    /// of users.
    pub fn with_capacity(name: &'static str, capacity: usize) -> Self {
        Self::build(name, (capacity, capacity), |_, _| 1)
    }

    /// Creates a cache for entries of different sizes. `entry_bytes` returns the memory that an
    /// entry uses. An entry that is larger than 80% of the whole cache is not stored.
    pub fn weighted(spec: TableSpec, entry_bytes: fn(&K, &V) -> usize) -> Self {
        let capacity = spec.capacity();
        Self::build(spec.name, (capacity, capacity.saturating_mul(spec.entry_bytes)), entry_bytes)
    }

    fn build(
        name: &'static str,
        (capacity, max_weight): (usize, usize),
        weigh: fn(&K, &V) -> usize,
    ) -> Self {
        // With several shards, the random seed of the hash would decide which entries are evicted.
        let options = OptionsBuilder::new()
            .shards(1)
            .estimated_items_capacity(capacity)
            .weight_capacity(max_weight as u64)
            .hot_allocation(HOT_SHARE)
            .build()
            .expect("both capacities are set");
        let (hasher, lifecycle) = (RandomState::new(), DefaultLifecycle::default());
        Self {
            entries: quick_cache::sync::Cache::with_options(
                options,
                Weigher(weigh),
                hasher,
                lifecycle,
            ),
            metrics: TableMetrics::new(name, capacity),
        }
    }

    /// Returns a copy of the value for `key`.
    pub fn get<Q: Hash + Equivalent<K> + ?Sized>(&self, key: &Q) -> Option<V> {
        self.get_if(key, |_| true)
    }

    /// Returns a copy of the value for `key` if `is_valid` accepts it. An expired or outdated value
    /// thus counts as a miss. It stays in the cache until it is replaced or evicted.
    pub fn get_if<Q: Hash + Equivalent<K> + ?Sized>(
        &self,
        key: &Q,
        is_valid: impl FnOnce(&V) -> bool,
    ) -> Option<V> {
        let value = self.entries.get(key).filter(is_valid);
        self.metrics.record_lookup(value.is_some());
        value
    }

    /// Adds or replaces an entry, and evicts others if the cache is full.
    pub fn insert(&self, key: K, value: V) {
        self.entries.insert(key, value);
        self.metrics.set_len(self.len());
    }

    /// Removes an entry and returns its value.
    pub fn remove<Q: Hash + Equivalent<K> + ?Sized>(&self, key: &Q) -> Option<V> {
        let (_, value) = self.entries.remove(key)?;
        self.metrics.set_len(self.len());
        Some(value)
    }

    /// Removes all entries.
    pub fn clear(&self) {
        self.entries.clear();
        self.metrics.set_len(self.len());
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns `true` if the cache has no entries.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the number of entries of typical size that the cache can hold.
    pub fn capacity(&self) -> usize {
        self.metrics.capacity()
    }
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;

    /// Looks up ten times as many keys as fit in the cache, and between them one of ten frequently
    /// used keys. Returns the cache and the result of each lookup.
    fn overfill() -> (Cache<u32, u32>, Vec<bool>) {
        let cache = Cache::with_capacity("test", 100);
        let keys = (10..1_010).flat_map(|key| [key, key % 10, key / 2]);
        let hits = keys.map(|key| {
            let is_hit = cache.get(&key).is_some();
            if !is_hit {
                cache.insert(key, key);
            }
            is_hit
        });
        let hits = hits.collect();
        (cache, hits)
    }

    #[test]
    fn full_cache_admits_new_entries_and_keeps_frequently_used_ones() {
        let (cache, _) = overfill();
        assert_eq!(cache.len(), 100);
        assert!((0..10).all(|key| cache.get(&key) == Some(key)));
        cache.insert(5_000, 1);
        assert_eq!(cache.get(&5_000), Some(1));
    }

    #[test]
    fn eviction_does_not_depend_on_hash_seed() {
        assert_eq!(overfill().1, overfill().1);
    }

    #[test]
    fn weighted_cache_stays_within_its_share_of_memory() {
        let spec = TableSpec { name: "test", memory_divisor: 1 << 14, entry_bytes: 100 };
        let cache = Cache::weighted(spec, |_, bytes: &usize| *bytes);
        (0..1_000).for_each(|key| cache.insert(key, 1_000));
        assert_eq!((cache.capacity(), cache.len()), (655, 65));
    }

    #[test]
    fn metrics_add_up_tables_with_one_name_and_count_invalid_values_as_misses() {
        let recorder = PrometheusBuilder::new().build_recorder();
        let _guard = metrics::set_default_local_recorder(&recorder);
        let mut caches = Vec::from([2, 3, 4].map(|size| Cache::with_capacity("test", size)));
        for cache in &caches {
            cache.insert(1, 1);
            cache.get(&1);
        }
        caches.pop();
        assert_eq!(caches[0].get_if(&1, |_| false), None);
        let rendered = recorder.handle().render();
        for line in [
            r#"heliograph_cache_entries{table="test"} 2"#,
            r#"heliograph_cache_capacity_entries{table="test"} 5"#,
            r#"heliograph_cache_lookups_total{table="test",result="hit"} 3"#,
            r#"heliograph_cache_lookups_total{table="test",result="miss"} 1"#,
        ] {
            assert!(rendered.lines().any(|rendered| rendered == line), "{line}\n{rendered}");
        }
    }
}
