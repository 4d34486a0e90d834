//! The `[storage]` configuration section.

use std::{path::PathBuf, time::Duration};

use heliograph_cluster::{CheckpointConfig, ScrubConfig};
use heliograph_cluster_api::Size;
use serde::{Deserialize, Serialize};

/// Settings for on-disk storage.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct StorageSection {
    /// Size of one log segment file.
    pub(crate) log_segment_size: Size,
    /// Size of sled's page cache.
    pub(crate) state_cache_size: Size,
    /// Maximum time before a change is checkpointed to the state store. Limits log replay at
    /// startup.
    #[serde(with = "humantime_serde")]
    pub(crate) checkpoint_age: Duration,
    /// Maximum age of the snapshot of a shard that has changed.
    #[serde(with = "humantime_serde")]
    pub(crate) snapshot_age: Duration,
    /// Total log size that all shards may accumulate after their snapshots. The state size applies
    /// instead if it is larger.
    pub(crate) snapshot_log_size: Size,
    /// Minimum free disk space. Below it, the node rejects new messages and gives up its
    /// leaderships.
    pub(crate) min_free_disk: Size,
    /// Interval between scrubs, which read all stored data to detect corruption.
    #[serde(with = "humantime_serde")]
    pub(crate) scrub_interval: Duration,
    /// Maximum amount of data that a scrub reads per second.
    pub(crate) scrub_rate: Size,
    /// Interval at which the storage encryption key is replaced and the old key is destroyed.
    #[serde(with = "humantime_serde")]
    pub(crate) key_rotation_interval: Duration,
    /// Directory of the storage keys. Defaults to a subdirectory of the data directory.
    pub(crate) key_dir: Option<PathBuf>,
}

impl Default for StorageSection {
    fn default() -> Self {
        // The page cache can be small because the in-memory overlay holds the hot rows.
        let checkpoint = CheckpointConfig::default();
        let scrub = ScrubConfig::default();
        Self {
            log_segment_size: Size::mib(64),
            state_cache_size: Size::mib(8),
            checkpoint_age: checkpoint.max_age,
            snapshot_age: checkpoint.max_snapshot_age,
            snapshot_log_size: Size(checkpoint.snapshot_log_bytes),
            // Leaves space for writes in progress when the limit is reached: several log segments,
            // one or two snapshots and a checkpoint.
            min_free_disk: Size::mib(512),
            scrub_interval: scrub.interval,
            scrub_rate: Size(scrub.bytes_per_second),
            // Daily rotation makes messages acknowledged yesterday unrecoverable. Pending messages
            // are re-encrypted once a day.
            key_rotation_interval: Duration::from_secs(24 * 60 * 60),
            key_dir: None,
        }
    }
}
