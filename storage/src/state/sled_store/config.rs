//! Configuration of the sled store, and the outcome of opening it.

use std::{path::PathBuf, time::Duration};

use serde::{Deserialize, Serialize};

/// Default size of sled's page cache. It can be small because memtables hold recent rows, the state
/// machine caches busy mailboxes, and the OS caches the files.
const DEFAULT_CACHE_BYTES: u64 = 8 * 1024 * 1024;

/// Default interval for sled's cleaner. At full load, sled writes about 100 MB of log in this time,
/// mostly garbage. The cost on an idle node is not measurable.
const DEFAULT_FLUSH_INTERVAL: Duration = Duration::from_secs(1);

/// Configuration of the sled state store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct SledConfig {
    /// Size of sled's page cache, in bytes.
    ///
    /// Actual memory use is higher. With 1 GiB of rows, sled needs 60 MB outside the cache. It also
    /// updates each of its 256 cache shards only every 64 accesses, so up to 16,384 extra pages
    /// stay in memory. With 1 KiB rows and random reads, the total is about 150 MB for any setting
    /// from 8 to 24 MiB.
    pub cache_bytes: u64,
    /// Maximum bytes of sled's log to replay at startup. `None` means 256 MiB or 25% of the file
    /// size, whichever is larger.
    ///
    /// When the limit is reached, the database is reopened to save its page table. Row reads block
    /// for about as long as the replay takes.
    #[serde(rename = "replay-bytes-max")]
    pub max_replay_bytes: Option<u64>,
    /// Whether to verify all rows against their digests at every startup, even if sled's log is
    /// complete.
    pub verify_rows: bool,
    /// Interval at which sled's background thread compacts sparse segments and syncs the file.
    ///
    /// Without this, sled moves a page only when it replaces another, and the file grew 3 times as
    /// large in tests.
    #[serde(rename = "clean-every")]
    pub flush_interval: Duration,
}

impl Default for SledConfig {
    fn default() -> Self {
        Self {
            cache_bytes: DEFAULT_CACHE_BYTES,
            max_replay_bytes: None,
            verify_rows: false,
            flush_interval: DEFAULT_FLUSH_INTERVAL,
        }
    }
}

/// Outcome of opening the state database.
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
