//! Configuration of the sled store, and the outcome of opening it.

use std::{path::PathBuf, time::Duration};

use serde::{Deserialize, Serialize};

/// Default size of sled's cache. A small cache is enough, because only commits use sled.
const DEFAULT_CACHE_BYTES: u64 = 8 * 1024 * 1024;

/// By default, the change records may be as large as 1/64 of the node's memory. Their changes use
/// about half as much memory.
const CHANGE_BUFFER_MEMORY_DIVISOR: u64 = 64;
/// Upper limit on the default size of the change records. Startup loads this much in about 1 s.
const MAX_DEFAULT_CHANGE_BUFFER_BYTES: u64 = 128 * 1024 * 1024;

/// Default interval at which sled's background thread reclaims space in its file. The interval is
/// short, because at full load sled writes about 100 MB per second, and most of that data quickly
/// becomes obsolete. On an idle node, the thread's cost is too small to measure.
const DEFAULT_FLUSH_INTERVAL: Duration = Duration::from_secs(1);

/// Default size of a value file, small enough to compact in a fraction of a second.
const DEFAULT_VALUE_FILE_BYTES: u64 = 32 * 1024 * 1024;

/// Configuration of the sled state store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct SledConfig {
    /// Size of sled's cache, in bytes.
    ///
    /// sled uses more memory than this. Its cache has 256 partitions, and each is updated only
    /// every 64 accesses, so up to 16,384 extra tree nodes stay in memory.
    pub cache_bytes: u64,
    /// Size in bytes of the small changes that are saved before each of their pages has been
    /// rewritten once. A larger buffer reduces the disk writes of a large store. 0 disables it.
    pub change_buffer_bytes: usize,
    /// Size at which the store starts a new value file. Disk space is freed one file at a time.
    pub value_file_bytes: u64,
    /// Whether to verify all rows against their digests at every startup, even if the index matches
    /// its digest.
    pub verify_rows: bool,
    /// Interval at which sled's background thread runs. The thread compacts the mostly unused parts
    /// of the database file and syncs the file.
    ///
    /// Without this thread, sled compacts its file only when it replaces a page. In tests, the file
    /// was then 3 times as large.
    pub flush_interval: Duration,
}

impl Default for SledConfig {
    fn default() -> Self {
        let share = heliograph_cache::node_memory() / CHANGE_BUFFER_MEMORY_DIVISOR;
        Self {
            cache_bytes: DEFAULT_CACHE_BYTES,
            change_buffer_bytes: share.min(MAX_DEFAULT_CHANGE_BUFFER_BYTES) as usize,
            value_file_bytes: DEFAULT_VALUE_FILE_BYTES,
            verify_rows: false,
            flush_interval: DEFAULT_FLUSH_INTERVAL,
        }
    }
}

/// Tells whether the state database was opened normally or had to be replaced with an empty one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateOpenOutcome {
    /// The database has the rows of the last checkpoint, or is newly created.
    Opened,
    /// The database was unreadable and was replaced with an empty one, which must be rebuilt from
    /// the snapshots and log.
    Rebuilt {
        /// Path of the quarantined database.
        moved_to: PathBuf,
    },
}
