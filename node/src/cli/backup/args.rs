//! Command-line arguments of `heliograph backup` and `heliograph restore`.

use std::path::PathBuf;

use clap::Args;

use crate::cli::{cluster::AdminArgs, console::OutputFormat};

/// Arguments of `backup`.
#[derive(Debug, Args)]
#[command(
    after_help = "The backup contains every message that was accepted before the backup started and was \
         still unacknowledged when it finished. Each backup is encrypted with its own keys and \
         cannot be read without them. Data that the cluster deletes later stays readable in the \
         backup until those keys are destroyed. See docs/guides/backup.md."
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
    /// Directory for the backup's encryption keys, required for S3 (default: `keys` in the backup)
    ///
    /// With --into, the keys are written to a subdirectory that has the same timestamp as the
    /// backup.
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
    after_help = "Run this command once for each initial member of the new cluster, using that node's \
     configuration and the same backup. Then start all nodes. The new cluster has its own id \
     and certificates. Its configuration sets the number of nodes, and the backup sets the \
     number of shards. See docs/guides/backup.md."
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
    /// Format of the command's output
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    pub(crate) output: OutputFormat,
}
