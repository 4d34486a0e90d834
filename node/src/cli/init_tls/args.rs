//! The command line of `init-tls`.

use std::{fmt, path::PathBuf, str::FromStr};

use clap::Args;

use crate::{config::is_host, pki::ca::LEAF_VALIDITY_DAYS};

/// Arguments of `init-tls`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("nodes").required(true).args([
    "node",
    "add_node",
    "renew",
    "new_authorities",
    "retire_authorities",
]))]
pub(crate) struct InitTlsArgs {
    /// Where to put (or, with --add-node, find) the files
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// A name for people, written into the certificates
    #[arg(long, value_name = "NAME", default_value = "heliograph", requires = "node")]
    pub(crate) cluster_name: String,
    /// A first member: its id and the host names clients and peers reach it by, the peers' first
    #[arg(long, value_name = "ID=HOST[,HOST…]")]
    pub(crate) node: Vec<NodeSpec>,
    /// Sign one more node with the CA that is in DIR
    #[arg(long, value_name = "ID=HOST[,HOST…]", conflicts_with = "node")]
    pub(crate) add_node: Vec<NodeSpec>,
    /// Sign all nodes in DIR anew, for the names they have
    #[arg(long)]
    pub(crate) renew: bool,
    /// Make new authorities, and trust the old ones beside them: first step of replacing them
    #[arg(long)]
    pub(crate) new_authorities: bool,
    /// Trust the new authorities alone: last step of replacing them
    #[arg(long)]
    pub(crate) retire_authorities: bool,
    /// How many days the certificates of nodes and client ports are good
    #[arg(
        long,
        default_value_t = LEAF_VALIDITY_DAYS,
        value_parser = clap::value_parser!(u64).range(1..=LEAF_VALIDITY_DAYS)
    )]
    pub(crate) days: u64,
}

/// A node on the command line: `1=host[,host…]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NodeSpec {
    /// The node's id.
    pub(crate) id: u16,
    /// Its host names or addresses, at least one.
    pub(crate) hosts: Vec<String>,
}

/// Why a text is not a [`NodeSpec`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NodeSpecError {
    /// There is no `=`.
    #[error("write it as ID=HOST, for example 1=relay-1.example.org")]
    MissingSeparator,
    /// The id is not a number from 1 to 65535.
    #[error("the node id before '=' must be a number from 1 to 65535")]
    InvalidId,
    /// A host name is empty or has white space, a slash or a port.
    #[error("each host must be a plain name or IP address, without port or scheme")]
    InvalidHost,
}

impl FromStr for NodeSpec {
    type Err = NodeSpecError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (id, hosts) = text.split_once('=').ok_or(NodeSpecError::MissingSeparator)?;
        let id = id.trim().parse().ok().filter(|id| *id > 0).ok_or(NodeSpecError::InvalidId)?;
        let hosts: Vec<String> = hosts.split(',').map(|host| host.trim().to_owned()).collect();
        if !hosts.iter().all(|host| is_host(host)) {
            return Err(NodeSpecError::InvalidHost);
        }
        Ok(Self { id, hosts })
    }
}

impl fmt::Display for NodeSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.id, self.hosts.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_spec_parsing_validates_id_and_hosts() {
        assert_eq!(
            "2=a.example,10.0.0.2".parse(),
            Ok(NodeSpec { id: 2, hosts: vec!["a.example".into(), "10.0.0.2".into()] })
        );
        assert_eq!("1=::1".parse::<NodeSpec>().map(|spec| spec.hosts), Ok(vec!["::1".into()]));
        assert_eq!("host".parse::<NodeSpec>(), Err(NodeSpecError::MissingSeparator));
        for id in ["=a", "0=a", "x=a", "65536=a", "-1=a"] {
            assert_eq!(id.parse::<NodeSpec>(), Err(NodeSpecError::InvalidId), "{id}");
        }
        for host in ["1=", "1=a,", "1=a b", "1=https://a", "1=a:7400", "1=-a", "1=a_b"] {
            assert_eq!(host.parse::<NodeSpec>(), Err(NodeSpecError::InvalidHost), "{host}");
        }
    }
}
