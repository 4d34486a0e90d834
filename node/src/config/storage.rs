//! What a node keeps on disk, and for how long.

use std::{path::PathBuf, time::Duration};

use heliograph_cluster::{CheckpointConfig, ScrubConfig};
use heliograph_cluster_api::Size;
use serde::{Deserialize, Serialize};

/// What this node keeps on disk.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct StorageSection {
    /// The size of one file of the log.
    pub(crate) log_segment_size: Size,
    /// sled's page cache.
    pub(crate) state_cache_size: Size,
    /// How long changes stay out of the state database at most: what a start replays.
    #[serde(with = "humantime_serde")]
    pub(crate) checkpoint_age: Duration,
    /// How old a changed shard's snapshot becomes at most.
    #[serde(with = "humantime_serde")]
    pub(crate) snapshot_age: Duration,
    /// How much log of all shards lies behind their snapshots, unless the state is larger.
    pub(crate) snapshot_log_size: Size,
    /// With less free space than this the node takes no new messages and leads nothing.
    pub(crate) disk_free_min: Size,
    /// How often all of it is read to find damage.
    #[serde(with = "humantime_serde")]
    pub(crate) scrub_interval: Duration,
    /// How fast, per second.
    pub(crate) scrub_rate: Size,
    /// How long a storage key seals before it is replaced and destroyed.
    #[serde(with = "humantime_serde")]
    pub(crate) key_epoch: Duration,
    /// Where the storage keys lie; in the data directory when left out.
    pub(crate) key_dir: Option<PathBuf>,
}

impl Default for StorageSection {
    fn default() -> Self {
        // 64 MiB: design decision 7. A small page cache: the overlay holds what is hot.
        let checkpoint = CheckpointConfig::default();
        let scrub = ScrubConfig::default();
        Self {
            log_segment_size: Size::mib(64),
            state_cache_size: Size::mib(8),
            checkpoint_age: checkpoint.max_age,
            snapshot_age: checkpoint.max_snapshot_age,
            snapshot_log_size: Size(checkpoint.snapshot_log_bytes),
            // Several segments of the log, a snapshot or two and a checkpoint: what is under way
            // when the guard falls still fits.
            disk_free_min: Size::mib(512),
            scrub_interval: scrub.interval,
            scrub_rate: Size(scrub.bytes_per_second),
            // What was acknowledged yesterday is gone; what waits is written anew once a day.
            key_epoch: Duration::from_secs(24 * 60 * 60),
            key_dir: None,
        }
    }
}
