//! Command-line arguments of `heliograph init-tls`.

use std::path::PathBuf;

use clap::Args;

use crate::{
    config::{is_address, is_host},
    pki::{NodeSpec, ca::LEAF_VALIDITY_DAYS, cluster_file::peer_address},
};

/// Arguments of `init-tls`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("nodes").required(true).args([
    "node",
    "seed",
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
    #[arg(long, value_name = "NAME", default_value = "heliograph", conflicts_with_all = ["add_node", "renew", "rotate_ca", "retire_old_ca"])]
    pub(crate) cluster_name: String,
    /// Id and host names of a node in the new cluster; other nodes connect to the first host name.
    /// Repeat the flag for each node
    #[arg(long, value_name = "ID=HOST[,HOST…]")]
    pub(crate) node: Vec<NodeSpec>,
    /// Address at which nodes look for the new cluster, instead of --node; all nodes then share one
    /// configuration and issue their own certificates. Repeat the flag for three nodes
    #[arg(long, value_name = "HOST[:PORT]", value_parser = parse_seed)]
    pub(crate) seed: Vec<String>,
    /// Id and host names of a node to add to an existing cluster; the CAs in DIR sign its
    /// certificates
    #[arg(long, value_name = "ID=HOST[,HOST…]", conflicts_with = "node")]
    pub(crate) add_node: Vec<NodeSpec>,
    /// Renew the certificates of all nodes in DIR, keeping their host names
    #[arg(long)]
    pub(crate) renew: bool,
    /// Start replacing the certificate authorities (CAs): create new CAs, and keep trusting the old
    /// CAs
    #[arg(long)]
    pub(crate) rotate_ca: bool,
    /// Finish replacing the certificate authorities (CAs): stop trusting the old CAs
    #[arg(long)]
    pub(crate) retire_old_ca: bool,
    /// Number of days for which the nodes' certificates are valid
    #[arg(
        long,
        default_value_t = LEAF_VALIDITY_DAYS,
        value_parser = clap::value_parser!(u64).range(1..=LEAF_VALIDITY_DAYS)
    )]
    pub(crate) days: u64,
}

/// Parses a seed address, and adds the default port if the address has none.
fn parse_seed(text: &str) -> Result<String, &'static str> {
    if is_host(text) {
        return Ok(peer_address(&NodeSpec { id: 1, hosts: vec![text.to_owned()] }));
    }
    is_address(text).then(|| text.to_owned()).ok_or("expected a host name, optionally with a port")
}
