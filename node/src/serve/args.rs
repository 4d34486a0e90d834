//! Command-line arguments of `serve`.

use std::path::PathBuf;

use clap::Args;

/// Arguments of `serve`.
#[derive(Debug, Args)]
#[command(
    after_help = "Environment variables override any key in the file. For example, HELIOGRAPH_CLIENT__LISTEN \
     sets client.listen and HELIOGRAPH_NODE__DATA_DIR sets node.data-dir. All keys are listed \
     in docs/reference/configuration.md."
)]
pub(crate) struct ServeArgs {
    /// Path of the TOML configuration file
    #[arg(long, value_name = "FILE")]
    pub(crate) config: PathBuf,
    /// Validate the configuration and the files it references, then exit
    #[arg(long)]
    pub(crate) check: bool,
    /// Shut down when standard input is closed; `heliograph dev` uses this so that its nodes stop
    /// when it exits
    #[arg(long, hide = true)]
    pub(crate) until_stdin_ends: bool,
}
