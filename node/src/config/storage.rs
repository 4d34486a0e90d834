//! The `[storage]` configuration section.

use std::{path::PathBuf, time::Duration};

use heliograph_cluster::{CheckpointConfig, ScrubConfig};
use heliograph_cluster_api::Size;
use serde::{Deserialize, Serialize};

/// Settings for on-disk storage.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct StorageSection {
    /// The size of each of the files (segments) into which the Raft log is split.
    pub(crate) log_segment_size: Size,
    /// Size of the page cache of sled, the embedded database that holds the node's applied Raft
    /// state.
    pub(crate) state_cache_size: Size,
    /// Maximum time that an applied change stays in memory before it is written to the state
    /// database. This limits how much of the Raft log must be replayed at startup.
    #[serde(with = "humantime_serde")]
    pub(crate) checkpoint_age: Duration,
    /// The age at which a shard replaces its Raft snapshot with a new one, if the shard's data has
    /// changed.
    #[serde(with = "humantime_serde")]
    pub(crate) snapshot_age: Duration,
    /// Total size of the Raft log entries that all shards together may write before new snapshots
    /// are taken. If the shards' stored data is large, the limit grows with the size of that data.
    pub(crate) snapshot_log_size: Size,
    /// Minimum free disk space. With less free space, the node rejects new messages and transfers
    /// its Raft leaderships to other nodes.
    pub(crate) min_free_disk: Size,
    /// Interval between background scans (scrubs) that read all stored data to detect corruption.
    #[serde(with = "humantime_serde")]
    pub(crate) scrub_interval: Duration,
    /// Maximum amount of data that the background scan for corruption (scrub) reads per second.
    pub(crate) scrub_rate: Size,
    /// Interval at which the node replaces the key that encrypts its data on disk, and destroys the
    /// old key.
    #[serde(with = "humantime_serde")]
    pub(crate) key_rotation_interval: Duration,
    /// Directory of the storage keys. Defaults to a subdirectory of the data directory.
    pub(crate) key_dir: Option<PathBuf>,
}

impl Default for StorageSection {
    fn default() -> Self {
        // The default page cache of the state database (`state_cache_size`) can be small, because
        // the node keeps frequently used rows in memory outside that database.
        let checkpoint = CheckpointConfig::default();
        let scrub = ScrubConfig::default();
        Self {
            log_segment_size: Size::mib(64),
            state_cache_size: Size::mib(8),
            checkpoint_age: checkpoint.max_age,
            snapshot_age: checkpoint.max_snapshot_age,
            snapshot_log_size: Size(checkpoint.snapshot_log_bytes),
            // When free space drops to this limit, writes in progress must still be able to finish.
            // 512 MiB is enough for several log segments, one or two snapshots and one write of the
            // in-memory state to disk.
            min_free_disk: Size::mib(512),
            scrub_interval: scrub.interval,
            scrub_rate: Size(scrub.bytes_per_second),
            // Replace the storage key daily, so that messages acknowledged yesterday can no longer
            // be recovered from the disk. The cost is that messages still waiting for delivery are
            // encrypted again once a day.
            key_rotation_interval: Duration::from_secs(24 * 60 * 60),
            key_dir: None,
        }
    }
}
