//! `heliograph backup` and `heliograph restore`.
//!
//! - [`args`]: command-line arguments.
//! - [`directory`]: the on-disk layout of a backup.
//! - [`s3`]: transfers to and from an S3-compatible object store.
//! - [`retention`]: timestamped backups, and deletion of the oldest ones.
//! - [`create`]: backs up a running cluster through the admin API.
//! - [`restore`]: restores one node of a new cluster from a backup, offline.

mod args;
pub(crate) mod create;
mod directory;
pub(crate) mod restore;
mod retention;
mod s3;

pub(crate) use self::args::{BackupArgs, RestoreArgs};
