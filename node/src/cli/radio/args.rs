//! The command line of `heliograph radio`.

use std::{net::SocketAddr, path::PathBuf};

use clap::Args;

/// Arguments of `radio`.
#[derive(Debug, Args)]
pub(crate) struct RadioArgs {
    /// What it is called; another name is another radio
    #[arg(long, value_name = "NAME", default_value = "Radio")]
    pub(super) name: String,
    /// How many radios there are: the first has the Internet, the others are reached over the air
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub(super) nodes: usize,
    /// Answer each message with this, by itself
    #[arg(long, value_name = "TEXT")]
    pub(super) answer: Option<String>,
    /// Where to connect, e.g. mqtt://127.0.0.1:1883; several, separated by commas, are tried one after
    /// the other. Without it the nodes of `heliograph dev`
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    pub(super) url: Vec<String>,
    /// Have no Internet, but wait at this address for `heliograph-bridge`, which speaks with the relay for the
    /// radio, as one with a cable does. Real ones have port 4403
    #[arg(long, value_name = "ADDRESS", conflicts_with_all = ["url", "password_file"])]
    pub(super) listen: Option<SocketAddr>,
    /// The data directory of `heliograph dev`; the radio keeps its key there, too
    #[arg(long, value_name = "DIR", default_value = "heliograph-data")]
    pub(super) data_dir: PathBuf,
    /// A file with the password that `heliograph mesh gateway add` gave; not needed for `heliograph dev`
    #[arg(long, value_name = "FILE")]
    pub(super) password_file: Option<PathBuf>,
}
