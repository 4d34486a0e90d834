//! Command-line arguments of `heliograph backup` and `heliograph restore`.

use std::path::PathBuf;

use clap::Args;

use crate::cli::{cluster::AdminArgs, console::OutputFormat};

/// Arguments of `backup`.
#[derive(Debug, Args)]
#[command(
    after_help = "The backup contains every message that waited for its recipient from the start \
        of the backup to its end. Each backup is encrypted with its own keys. A message that the \
        cluster deletes later remains readable in the backup until you destroy the backup's \
        keys. See docs/guides/backup.md."
)]
pub(crate) struct BackupArgs {
    /// Directory to write the backup to, which must be empty or not exist
    #[arg(long, value_name = "DIR", required_unless_present = "into")]
    pub(crate) to: Option<PathBuf>,
    /// Directory or `s3://BUCKET/FOLDER` in which to create a timestamped backup
    ///
    /// For S3, the credentials, region and endpoint (`AWS_ENDPOINT_URL`) are read from the
    /// environment.
    #[arg(long, value_name = "LOCATION", conflicts_with = "to")]
    pub(crate) into: Option<PathBuf>,
    /// Number of backups to keep in the location given by --into; older backups and their
    /// encryption keys are deleted
    #[arg(long, value_name = "COUNT", requires = "into", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) keep: Option<u16>,
    /// Directory to write the backup's encryption keys to (default: the directory `keys` inside the
    /// backup)
    ///
    /// A backup to S3 requires this option. With --into, each backup's keys get their own
    /// subdirectory.
    #[arg(long, value_name = "DIR")]
    pub(crate) keys: Option<PathBuf>,
    /// Directory in which to stage the backup before an S3 upload (default: the system's temporary
    /// directory)
    #[arg(long, value_name = "DIR")]
    pub(crate) scratch: Option<PathBuf>,
    /// Options for connecting to the admin API.
    #[command(flatten)]
    pub(crate) admin: AdminArgs,
}

/// Arguments of `restore`.
#[derive(Debug, Args)]
#[command(
    after_help = "Run this command on one node of the new cluster. Then start all nodes. The \
        other nodes start with empty data directories and copy the data. The new cluster has its \
        own id and certificates. It can have a different number of nodes than the old cluster, but \
        it keeps the number of shards. See docs/guides/backup.md."
)]
pub(crate) struct RestoreArgs {
    /// Backup to restore: a directory or `s3://BUCKET/FOLDER/TIME`
    #[arg(long, value_name = "LOCATION")]
    pub(crate) from: PathBuf,
    /// Directory in which to store a backup temporarily after downloading it from S3 (default: the
    /// system's temporary directory)
    #[arg(long, value_name = "DIR")]
    pub(crate) scratch: Option<PathBuf>,
    /// Directory that contains the backup's encryption keys (default: `keys` in the backup)
    #[arg(long, value_name = "DIR")]
    pub(crate) keys: Option<PathBuf>,
    /// Configuration file (TOML) of the node to restore, whose data directory must be empty
    #[arg(long, value_name = "FILE")]
    pub(crate) config: PathBuf,
    /// Succeed without restoring, unless this is the given node and its data directory is empty
    ///
    /// With this option, the command can run before every start of every node.
    #[arg(long, value_name = "ID")]
    pub(crate) only_on_node: Option<u16>,
    /// Format of the command's output
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    pub(crate) output: OutputFormat,
}
