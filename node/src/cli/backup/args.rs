//! The command lines of `heliograph backup` and `heliograph restore`.

use std::path::PathBuf;

use clap::Args;

use crate::cli::{cluster::AdminArgs, console::OutputFormat};

/// Arguments of `backup`.
#[derive(Debug, Args)]
#[command(
    after_help = "What was accepted before it began and is not acknowledged when it ends is \
    in it. It is sealed with keys of its own: without them nothing in it can be read, and until \
    they are destroyed it holds what it holds, whatever the cluster forgets. See \
    docs/operations.md, Backup and restore."
)]
pub(crate) struct BackupArgs {
    /// Where to put the backup: a directory that is empty or not there
    #[arg(long, value_name = "DIR", required_unless_present = "into")]
    pub(crate) to: Option<PathBuf>,
    /// Where to put it beside earlier ones, under its time: a directory, or `s3://BUCKET/FOLDER` with the keys, region
    /// and address (`AWS_ENDPOINT_URL`) of the environment
    #[arg(long, value_name = "PLACE", conflicts_with = "to")]
    pub(crate) into: Option<PathBuf>,
    /// How many to keep there: older ones are removed, and their keys destroyed
    #[arg(long, value_name = "COUNT", requires = "into", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) keep: Option<u16>,
    /// Where to put the keys it is sealed with, with --into under the same time; `keys` in the backup when left out,
    /// which an object store must not have
    #[arg(long, value_name = "DIR")]
    pub(crate) keys: Option<PathBuf>,
    /// Where it is gathered before an object store gets it; the system's temporary directory when left out
    #[arg(long, value_name = "DIR")]
    pub(crate) scratch: Option<PathBuf>,
    /// Where to ask.
    #[command(flatten)]
    pub(crate) admin: AdminArgs,
}

/// Arguments of `restore`.
#[derive(Debug, Args)]
#[command(after_help = "Run it once for each first member of the new cluster, each with its own \
    configuration, all from the same backup; then start them all. The cluster has an id and \
    certificates of its own, as many nodes as its configuration names, and as many shards as the \
    backup. See docs/operations.md, Backup and restore.")]
pub(crate) struct RestoreArgs {
    /// The backup: a directory, or `s3://BUCKET/FOLDER/TIME`
    #[arg(long, value_name = "PLACE")]
    pub(crate) from: PathBuf,
    /// Where one from an object store is put first; the system's temporary directory when left out
    #[arg(long, value_name = "DIR")]
    pub(crate) scratch: Option<PathBuf>,
    /// The keys it is sealed with; `keys` in the backup when left out
    #[arg(long, value_name = "DIR")]
    pub(crate) keys: Option<PathBuf>,
    /// The configuration file (TOML) of a node of the new cluster; its data directory is empty
    #[arg(long, value_name = "FILE")]
    pub(crate) config: PathBuf,
    /// A report for people, or one JSON object
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    pub(crate) output: OutputFormat,
}
