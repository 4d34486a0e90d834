//! The size and the hit rate of a bounded table.

use std::sync::atomic::{AtomicUsize, Ordering};

use metrics::{Counter, Gauge, counter, gauge};

const ENTRIES: &str = "heliograph_cache_entries";
const CAPACITY: &str = "heliograph_cache_capacity_entries";
const LOOKUPS: &str = "heliograph_cache_lookups_total";

/// The counters of this crate, with their help texts.
pub const COUNTERS: &[(&str, &str)] =
    &[(LOOKUPS, "Lookups in each cache or bounded table, by result (`hit` or `miss`).")];
/// The gauges of this crate, with their help texts.
pub const GAUGES: &[(&str, &str)] = &[
    (ENTRIES, "Entries in each cache or bounded table."),
    (CAPACITY, "Entries of typical size that each cache or bounded table can hold."),
];
/// The labels of this crate's metrics. Their values appear when a table is created.
pub const LABELS: &[(&str, &str, &[&str])] =
    &[(LOOKUPS, "table", &[]), (ENTRIES, "table", &[]), (CAPACITY, "table", &[])];

/// The metrics of one table. Tables with the same name are added up, and a dropped table is
/// subtracted.
#[derive(Debug)]
pub struct TableMetrics {
    capacity: usize,
    capacity_gauge: Gauge,
    len: AtomicUsize,
    len_gauge: Gauge,
    hits: Counter,
    misses: Counter,
}

impl TableMetrics {
    /// Registers an empty table that holds up to `capacity` entries.
    pub fn new(name: &'static str, capacity: usize) -> Self {
        let capacity_gauge = gauge!(CAPACITY, "table" => name);
        capacity_gauge.increment(capacity as f64);
        Self {
            capacity,
            capacity_gauge,
            len: AtomicUsize::new(0),
            len_gauge: gauge!(ENTRIES, "table" => name),
            hits: counter!(LOOKUPS, "table" => name, "result" => "hit"),
            misses: counter!(LOOKUPS, "table" => name, "result" => "miss"),
        }
    }

    /// Returns the number of entries that the table can hold.
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// Counts a lookup.
    pub fn record_lookup(&self, is_hit: bool) {
        if is_hit { &self.hits } else { &self.misses }.increment(1);
    }

    /// Reports the current number of entries.
    pub fn set_len(&self, len: usize) {
        let previous = self.len.swap(len, Ordering::Relaxed);
        if previous != len {
            self.len_gauge.increment(len as f64 - previous as f64);
        }
    }
}

impl Drop for TableMetrics {
    fn drop(&mut self) {
        self.set_len(0);
        self.capacity_gauge.decrement(self.capacity as f64);
    }
}
