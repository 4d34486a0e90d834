//! The command line of `verify`.

use std::path::PathBuf;

use clap::Args;

use crate::cli::console::OutputFormat;

/// Arguments of `verify`.
#[derive(Debug, Args)]
#[command(after_help = "Ends with 0 where everything is sound and with 9 where something is \
    damaged. Nothing in DIR is changed; a node that runs on it is left alone, and refused.")]
pub(crate) struct VerifyArgs {
    /// The node's data directory
    #[arg(value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// A table for people, or one JSON object
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    pub(crate) output: OutputFormat,
    /// Where the storage keys lie, if the node has `storage.key-dir`
    #[arg(long, value_name = "DIR")]
    pub(crate) key_dir: Option<PathBuf>,
    /// Where to copy the state database, which cannot be read in place; the system's place for
    /// temporary files when left out
    #[arg(long, value_name = "DIR")]
    pub(crate) scratch: Option<PathBuf>,
}
