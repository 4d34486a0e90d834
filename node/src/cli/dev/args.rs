//! The command line of `dev`.

use std::path::PathBuf;

use clap::Args;

/// The most nodes `dev` starts: enough for five replicas and some to spare on one machine.
const MAX_NODES: u16 = 9;

/// Arguments of `dev`.
#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// How many nodes
    #[arg(long, value_name = "N", default_value_t = 3,
        value_parser = clap::value_parser!(u16).range(1..=i64::from(MAX_NODES)))]
    pub(crate) nodes: u16,
    /// Where the nodes keep their data; run again on the same directory to go on
    #[arg(long, value_name = "DIR", default_value = "heliograph-data")]
    pub(crate) data_dir: PathBuf,
    /// The first node's HTTP port on loopback; the others take the ports after it
    #[arg(long, value_name = "P", default_value_t = 8080,
        value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) http_port: u16,
}

impl Default for DevArgs {
    fn default() -> Self {
        Self { nodes: 3, data_dir: PathBuf::from("heliograph-data"), http_port: 8080 }
    }
}
