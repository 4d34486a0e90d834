//! Command-line arguments of `heliograph dev`.

use std::path::PathBuf;

use clap::Args;

/// Maximum number of nodes that `heliograph dev` can start. It is enough for five replicas and some
/// spare nodes.
const MAX_NODES: u16 = 9;

/// Arguments of `dev`.
#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// Number of nodes to start
    #[arg(long, value_name = "N", default_value_t = 3,
        value_parser = clap::value_parser!(u16).range(1..=i64::from(MAX_NODES)))]
    pub(crate) nodes: u16,
    /// Directory for the nodes' data; reuse it to resume the same cluster
    #[arg(long, value_name = "DIR", default_value = "heliograph-data")]
    pub(crate) data_dir: PathBuf,
    /// HTTP port of the first node on 127.0.0.1; each further node uses the next higher port
    #[arg(long, value_name = "PORT", default_value_t = 8080,
        value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) http_port: u16,
}

impl Default for DevArgs {
    fn default() -> Self {
        Self { nodes: 3, data_dir: PathBuf::from("heliograph-data"), http_port: 8080 }
    }
}
