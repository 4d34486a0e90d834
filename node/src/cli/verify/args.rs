//! Command-line arguments of `heliograph verify`.

use std::path::PathBuf;

use clap::Args;

use crate::cli::console::OutputFormat;

/// Arguments of `verify`.
#[derive(Debug, Args)]
#[command(
    after_help = "Exits with 0 if the data is intact and 9 if it is corrupt. Blobs are not checked. \
     DIR is never modified. If a \
     node is running in DIR, the command fails without affecting the node."
)]
pub(crate) struct VerifyArgs {
    /// Data directory of the stopped node
    #[arg(value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// Output format
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    pub(crate) output: OutputFormat,
    /// Directory with the keys that encrypt the node's data; needed only if the node's
    /// configuration sets `storage.key-dir`
    #[arg(long, value_name = "DIR")]
    pub(crate) key_dir: Option<PathBuf>,
    /// File with the key that encrypts the storage keys; needed only if the node's configuration
    /// sets `storage.wrapping-key-file`
    #[arg(long, value_name = "FILE", env = crate::serve::WRAPPING_KEY_VARIABLE)]
    pub(crate) wrapping_key_file: Option<PathBuf>,
    /// Directory for a temporary copy of the node's database (default: the system's temporary
    /// directory)
    #[arg(long, value_name = "DIR")]
    pub(crate) scratch: Option<PathBuf>,
}
