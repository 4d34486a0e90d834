//! `heliograph backup` and `heliograph restore`.
//!
//! - [`args`]: command-line arguments.
//! - [`keys`]: the secrets of a backup, encrypted to the operator's public keys.
//! - [`directory`]: the on-disk layout of a backup.
//! - [`s3`]: transfers to and from an S3-compatible object store.
//! - [`retention`]: timestamped backups, and deletion of the oldest and the failed ones.
//! - [`source`]: opens an existing backup.
//! - [`convert`]: converts a backup of format 1.
//! - [`client_ca`]: backs up and restores the CA that clients trust.
//! - [`check`]: looks for the backups of an earlier cluster.
//! - [`used_id`]: refuses a second restore into one cluster id.
//! - [`create`]: backs up a running cluster through the admin API.
//! - [`verify`]: checks that a backup can be restored.
//! - [`restore`]: restores one node of a new cluster from a backup, offline.

mod args;
mod check;
mod client_ca;
mod convert;
mod create;
mod directory;
mod diverged;
mod keys;
pub(crate) mod restore;
mod retention;
mod s3;
mod source;
mod used_id;
mod verify;

use self::args::BackupCommand;
pub(crate) use self::{
    args::{BackupArgs, RestoreArgs},
    s3::check_s3_location,
};
use crate::exit::ExitError;

/// Runs `heliograph backup` or one of its subcommands.
pub(crate) fn run(args: &BackupArgs) -> Result<(), ExitError> {
    match &args.command {
        None => create::run(&args.create),
        Some(BackupCommand::Keygen(args)) => keys::generate(&args.private_key_file),
        Some(BackupCommand::Check(args)) => check::run(args),
        Some(BackupCommand::CheckId(args)) => used_id::run(args),
        Some(BackupCommand::Verify(args)) => verify::run(args),
        Some(BackupCommand::RestoreCa(args)) => client_ca::restore(args),
    }
}
