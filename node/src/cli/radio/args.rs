//! Command-line arguments of `heliograph radio`.

use std::{net::SocketAddr, path::PathBuf};

use clap::Args;

/// Arguments of `radio`.
#[derive(Debug, Args)]
pub(crate) struct RadioArgs {
    /// Name of the simulated radio; radios with different names get different identities
    #[arg(long, value_name = "NAME", default_value = "Radio")]
    pub(super) name: String,
    /// Number of radios to simulate; the first radio connects to the cluster as a gateway and
    /// forwards messages for the others
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub(super) nodes: usize,
    /// Text with which the simulated radio automatically replies to every message that it receives
    #[arg(long, value_name = "TEXT")]
    pub(super) auto_reply: Option<String>,
    /// Comma-separated MQTT URLs, tried in order, such as mqtt://127.0.0.1:1883 (default: the nodes
    /// of `heliograph dev`)
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    pub(super) url: Vec<String>,
    /// Address on which to wait for `heliograph-bridge`, to simulate a radio without Internet
    /// access
    ///
    /// Real radios listen on port 4403.
    #[arg(long, value_name = "ADDRESS", conflicts_with_all = ["url", "password_file"])]
    pub(super) listen: Option<SocketAddr>,
    /// Data directory of `heliograph dev`, which also stores the radio's key
    #[arg(long, value_name = "DIR", default_value = "heliograph-data")]
    pub(super) data_dir: PathBuf,
    /// File with the password from `heliograph mesh gateway add`; not needed for `heliograph dev`
    #[arg(long, value_name = "FILE")]
    pub(super) password_file: Option<PathBuf>,
}
