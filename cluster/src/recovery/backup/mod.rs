//! The backup format, and restoring a new cluster from a backup.
//!
//! - `manifest`: the [`Manifest`] that describes a backup.
//! - `stats`: the [`BackupStats`] counted from a shard's rows.
//! - `blobs`: the blobs (files and large messages) of a shard, stored next to its snapshot.
//! - `diverged`: backups of the saved copies of diverged replicas.
//! - `restore`: fills one node's stores from a backup.
//!
//! A backup has one snapshot per Raft group, written by the group's leader. The snapshots are
//! consistent with each other (see `admin::backup`), so each message that one shard sent to another
//! appears exactly once.
//!
//! One node restores all groups and becomes their only voter. The other nodes join with empty disks
//! and copy the data like any new node, so an empty replica can never outvote a restored one.
//! `coordination::restore_start` decides when the restored node starts the cluster.

mod blobs;
mod diverged;
mod error;
mod manifest;
mod restore;
mod stats;

pub use blobs::ReferencedBlob;
pub use diverged::{DivergedCopy, has_consistent_shards};
pub use error::RestoreError;
pub use manifest::{Manifest, ManifestGroup};
pub use restore::{hash_snapshot, read_features, restore, validate_restore, verify_snapshot};
pub use stats::{BackupStats, ShardRowCounter};
