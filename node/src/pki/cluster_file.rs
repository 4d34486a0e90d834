//! `cluster.toml`: the cluster's id and first members, as `init-tls` writes them beside the
//! certificates. Its one section goes into every node's configuration as it is.

use serde::{Deserialize, Serialize};

use super::NodeSpec;
use crate::{
    cluster_id,
    config::{Config, DEFAULT_PEER_PORT},
};

/// The cluster's id and first members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClusterFile {
    /// The cluster's id.
    pub(crate) cluster_id: [u8; 16],
    /// (node id, peer address).
    pub(crate) members: Vec<(u16, String)>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawClusterFile {
    cluster: RawClusterSection,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawClusterSection {
    id: String,
    /// In place of the usual three, where there are too few members for them.
    #[serde(skip_serializing_if = "Option::is_none")]
    replicas: Option<u8>,
    members: Vec<RawMember>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawMember {
    id: u16,
    address: String,
}

/// Why a text is not a roster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum ClusterFileError {
    /// It is not the TOML that `init-tls` writes.
    #[error("not the file that `heliograph init-tls` wrote")]
    Parse(#[from] toml::de::Error),
    /// The cluster id is not one.
    #[error("`cluster.id` must be 32 hexadecimal digits")]
    InvalidClusterId,
}

impl ClusterFile {
    /// A roster of `nodes`, each at its first host and the usual port.
    pub(crate) fn new(cluster_id: [u8; 16], nodes: &[NodeSpec]) -> Self {
        let members = nodes.iter().map(|node| (node.id, peer_address(node))).collect();
        Self { cluster_id, members }
    }

    /// The file's text.
    pub(crate) fn to_toml(&self, cluster_name: &str) -> String {
        format!(
            "# The cluster {cluster_name}, made by `heliograph init-tls`.\n\
             # This belongs, as it is, into the configuration of every node.\n\n{}",
            self.cluster_section(None)
        )
    }

    /// The section `[cluster]` of every node's configuration.
    fn cluster_section(&self, replicas: Option<u8>) -> String {
        let members = self
            .members
            .iter()
            .map(|(id, address)| RawMember { id: *id, address: address.clone() })
            .collect();
        let file = RawClusterFile {
            cluster: RawClusterSection { id: hex::encode(self.cluster_id), replicas, members },
        };
        toml::to_string(&file).expect("strings and integers are always TOML")
    }

    /// A whole configuration of one node, for a machine of its own. Its files lie beside it.
    pub(crate) fn node_config(&self, id: u16, has_admin_token: bool) -> String {
        let is_initial_member = self.members.iter().any(|(member, _)| *member == id);
        let join_token_line =
            if is_initial_member { "" } else { "join-token-file = \"join-token\"\n" };
        let admin = match has_admin_token {
            true => "[admin]\ntoken-file = \"admin-token\"\n\n",
            false => "",
        };
        format!(
            "# Node {id}, made by `heliograph init-tls`: /etc/heliograph/heliograph.toml on its machine.\n\
             # What else can be said here: docs/operations.md, \"Configuration\".\n\n\
             [node]\nid = {id}\ndata-dir = \"/var/lib/heliograph\"\n{join_token_line}\n\
             [peer]\ncertificate-file = \"node-{id}.crt\"\nprivate-key-file = \"node-{id}.key\"\n\
             ca-file = \"cluster-ca.crt\"\n\n\
             [client]\ncertificate-file = \"node-{id}-https.crt\"\n\
             private-key-file = \"node-{id}-https.key\"\n\n{admin}{}",
            self.cluster_section((self.members.len() < 3).then_some(1))
        )
    }

    /// Reads the file's text.
    pub(crate) fn parse(text: &str) -> Result<Self, ClusterFileError> {
        let file: RawClusterFile = toml::from_str(text)?;
        let cluster_id =
            cluster_id::parse(&file.cluster.id).ok_or(ClusterFileError::InvalidClusterId)?;
        let members = file.cluster.members.into_iter().map(|m| (m.id, m.address)).collect();
        Ok(Self { cluster_id, members })
    }
}

impl From<&Config> for ClusterFile {
    fn from(config: &Config) -> Self {
        Self {
            cluster_id: cluster_id::parse(&config.cluster.id)
                .expect("the configuration was checked"),
            members: config.cluster.members.iter().map(|m| (m.id, m.address.clone())).collect(),
        }
    }
}

/// Where peers reach `node`: its first host, the usual port.
pub(crate) fn peer_address(node: &NodeSpec) -> String {
    let host = node.hosts.first().map_or("localhost", String::as_str);
    if host.contains(':') {
        format!("[{host}]:{DEFAULT_PEER_PORT}")
    } else {
        format!("{host}:{DEFAULT_PEER_PORT}")
    }
}
