//! Command-line arguments of `heliograph init-tls`.

use std::path::PathBuf;

use clap::Args;

use crate::pki::{NodeSpec, ca::LEAF_VALIDITY_DAYS};

/// Arguments of `init-tls`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("nodes").required(true).args([
    "node",
    "add_node",
    "renew",
    "rotate_ca",
    "retire_old_ca",
]))]
pub(crate) struct InitTlsArgs {
    /// Directory for the certificates, keys and configuration files
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// Human-readable cluster name to include in the certificates
    #[arg(long, value_name = "NAME", default_value = "heliograph", requires = "node")]
    pub(crate) cluster_name: String,
    /// Id and host names of an initial member; peers connect to the first host (repeatable)
    #[arg(long, value_name = "ID=HOST[,HOST…]")]
    pub(crate) node: Vec<NodeSpec>,
    /// Id and host names of an additional node, to be signed by the existing CAs in DIR
    #[arg(long, value_name = "ID=HOST[,HOST…]", conflicts_with = "node")]
    pub(crate) add_node: Vec<NodeSpec>,
    /// Renew the certificates of all nodes in DIR, keeping their host names
    #[arg(long)]
    pub(crate) renew: bool,
    /// Start a CA rotation: create new CAs and keep trusting the old ones
    #[arg(long)]
    pub(crate) rotate_ca: bool,
    /// Finish a CA rotation: stop trusting the old CAs
    #[arg(long)]
    pub(crate) retire_old_ca: bool,
    /// Validity of the peer and HTTPS certificates, in days
    #[arg(
        long,
        default_value_t = LEAF_VALIDITY_DAYS,
        value_parser = clap::value_parser!(u64).range(1..=LEAF_VALIDITY_DAYS)
    )]
    pub(crate) days: u64,
}
