//! `heliograph backup` and `heliograph restore`.
//!
//! - [`args`]: the command lines.
//! - [`directory`]: what a backup is on disk, and [`s3`] in an object store.
//! - [`retention`]: many of them, of which the newest are kept.
//! - [`mod@take`]: copies a running cluster, over a node's admin port.
//! - [`mod@restore`]: makes one node of a new cluster out of a backup. Offline.

mod args;
mod create;
mod directory;
mod restore;
mod retention;
mod s3;

pub(crate) use self::{
    args::{BackupArgs, RestoreArgs},
    create::run as take,
    restore::run as restore,
};
