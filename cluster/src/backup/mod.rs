//! Copies of a running cluster, and new clusters out of them.
//!
//! - [`manifest`](Manifest): what a backup holds, plain data.
//! - [`stats`](BackupStats): counts what a group's rows say.
//! - `contents`: the blobs that the rows of a group name, which lie beside its copy.
//! - `restore`: makes one node's stores out of a backup.
//!
//! A backup is one snapshot of each group, each written by the group's leader, and all of one cut
//! (`admin::copy`): what entities of different shards told each other is in it once.
//!
//! A new cluster is made as every one of its nodes alone makes its stores out of the same backup and
//! the same list of first members: the same registry, the same positions in every log. Nodes whose
//! backup or list differs have other terms, so that Raft finds their logs to differ.

pub(crate) mod barrier;
mod blobs;
mod manifest;
mod restore;
mod stats;

pub use blobs::ReferencedBlob;
pub use manifest::{BACKUP_FORMAT, Manifest, ManifestGroup};
pub use restore::{RestoreError, RestoreSummary, restore, validate_restore};
pub use stats::BackupStats;
