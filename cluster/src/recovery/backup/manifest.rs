//! The manifest that describes a backup. It is stored as JSON, so fields may be added but never
//! renamed.

use heliograph_cluster_api::admin::BackupSnapshot;
use serde::{Deserialize, Serialize};

use super::BackupStats;

/// The description of a complete backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The marker of the backup's format, which `heliograph_migrations` writes and checks.
    pub format: u32,
    /// The backup's unique id, as 32 hexadecimal digits.
    pub backup_id: String,
    /// The release that wrote the backup.
    pub release: String,
    /// The id of the cluster that the backup was taken from.
    pub cluster_id: String,
    /// Start time of the backup, in Unix milliseconds on the machine that took it. The backup
    /// covers all messages accepted before this time.
    #[serde(rename = "begun_ms")]
    pub started_ms: u64,
    /// Time when the last group was received, in Unix milliseconds. Messages acknowledged after
    /// this time are still in the backup.
    #[serde(rename = "ended_ms")]
    pub finished_ms: u64,
    /// The number of shards in the cluster.
    pub shards: u16,
    /// The counts of devices, API keys and messages, summed over all shards.
    pub total: BackupStats,
    /// A human-readable notice of which sensitive data the backup contains, and for how long.
    pub notice: String,
    /// The metadata group, followed by the shards.
    pub groups: Vec<ManifestGroup>,
}

/// The manifest entry for one Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestGroup {
    /// The group's display name, such as `shard 3`.
    pub name: String,
    /// The node that wrote the snapshot, and the snapshot's log position.
    #[serde(rename = "copy")]
    pub snapshot: BackupSnapshot,
    /// BLAKE3 hash of the snapshot's bytes as they were received, in hexadecimal.
    pub blake3: String,
    /// The counts of devices, API keys and messages in the snapshot.
    #[serde(rename = "tally")]
    pub stats: BackupStats,
    /// The number of blobs that the backup stores next to this group's snapshot. The snapshot can
    /// reference further blobs, which were deleted while the backup was taken.
    pub blobs: u64,
}

impl Manifest {
    /// The text of [`Manifest::notice`].
    pub const NOTICE: &str = "This backup contains every message that was accepted and not yet acknowledged when it \
         was taken, still encrypted by the devices, with its sender, recipient and time. It \
         also contains the devices' public keys, hashes of their API keys, and the cluster's \
         secret key. Only the private keys of the public keys that were given when it was taken \
         can decrypt it. It remains readable until it is deleted or those private keys are \
         destroyed. Rotating storage keys, acknowledging, expiring and revoking in the cluster do \
         not affect this backup.";
}
