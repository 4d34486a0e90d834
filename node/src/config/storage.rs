//! The `[storage]` configuration section.

use std::{path::PathBuf, time::Duration};

use heliograph_cluster::{CheckpointConfig, ScrubConfig};
use heliograph_cluster_api::Size;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;

use super::DurationText;

/// Settings for on-disk storage.
#[derive(Debug, Clone, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct StorageSection {
    /// The size of each of the files (segments) into which the Raft log is split. The node uses at
    /// most 1/128 of the disk for a segment.
    // Smaller segments would start new files too often, and larger ones would free space too late.
    #[default(Size::mib(64))]
    #[schemars(extend("x-minimum" = "1MiB", "x-maximum" = "1GiB"))]
    pub(crate) log_segment_size: Size,
    /// Maximum time that an applied change stays in memory before it is written to the state
    /// database. This limits how much of the Raft log must be replayed at startup.
    #[default(CheckpointConfig::default().max_age)]
    #[serde(with = "humantime_serde")]
    #[schemars(with = "DurationText", extend("x-minimum" = "1s", "x-maximum" = "1h"))]
    pub(crate) checkpoint_age: Duration,
    /// The age at which a shard replaces its Raft snapshot with a new one, if the shard's data has
    /// changed.
    #[default(CheckpointConfig::default().max_snapshot_age)]
    #[serde(with = "humantime_serde")]
    #[schemars(with = "DurationText", extend("x-minimum" = "1s", "x-maximum" = "1day"))]
    pub(crate) snapshot_age: Duration,
    /// Amount by which the node's Raft log may grow before the node takes new snapshots. If twice
    /// the total size of the snapshots is larger, the node uses that amount instead. The node also
    /// keeps older entries for slow followers, so the log needs about twice this size on disk.
    /// Regardless of size, each shard takes a snapshot after 200,000 entries. The node uses at most
    /// 1/32 of the disk as this value, and takes snapshots earlier as the disk fills.
    #[default(Size(CheckpointConfig::default().snapshot_log_bytes))]
    #[schemars(extend("x-minimum" = "1MiB", "x-maximum" = "1024GiB"))]
    pub(crate) snapshot_log_size: Size,
    /// Minimum free disk space, in addition to the space that the node reserves for snapshots and
    /// compaction. With less free space, the node rejects new messages and transfers its Raft
    /// leaderships to other nodes. Defaults to 1/8 of the disk, but at most 512 MiB. The node always
    /// keeps room for four log segments.
    #[schemars(extend("x-minimum" = "0B", "x-maximum" = "1024GiB"))]
    pub(crate) min_free_disk: Option<Size>,
    /// Interval between background scans (scrubs) that read all stored data to detect corruption.
    // With more than the maximum, a second replica could become corrupt before the first is
    // repaired.
    #[default(ScrubConfig::default().interval)]
    #[serde(with = "humantime_serde")]
    #[schemars(with = "DurationText", extend("x-minimum" = "1s", "x-maximum" = "30days"))]
    pub(crate) scrub_interval: Duration,
    /// Maximum amount of data that the background scan for corruption (scrub) reads per second. The
    /// scan of the state database also uses at most 5% of one CPU.
    #[default(Size(ScrubConfig::default().bytes_per_second))]
    #[schemars(extend("x-minimum" = "1MiB", "x-maximum" = "1024GiB"))]
    pub(crate) scrub_rate: Size,
    /// Interval at which the node replaces the key that encrypts its data on disk, and destroys the
    /// old key. A deleted message can be recovered from the disk until the next rotation. Each
    /// rotation encrypts all pending messages with the new key.
    #[default(Duration::from_secs(24 * 60 * 60))]
    #[serde(with = "humantime_serde")]
    #[schemars(with = "DurationText", extend("x-minimum" = "1s", "x-maximum" = "90days"))]
    pub(crate) key_rotation_interval: Duration,
    /// Directory for the keys that encrypt the node's data on disk. It may be on a separate disk.
    /// Each node needs its own directory. Defaults to a subdirectory of the data directory.
    pub(crate) key_dir: Option<PathBuf>,
    /// File with a key that encrypts the node's storage keys, so that a stolen data disk is
    /// unreadable. Keep the file on another disk. The key has 64 hexadecimal digits. To replace the
    /// key, put the new key on the first line and the old key on the second, and restart the node.
    /// Once a node has used a wrapping key, it does not start without that key.
    pub(crate) wrapping_key_file: Option<PathBuf>,
}
