//! What can be set of the Mosaic server.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use heliograph_mosaic_wire::ServerRole;
use serde::{Deserialize, Serialize};

/// The Mosaic server of a node.
#[derive(Clone, Debug)]
pub struct MosaicConfig {
    /// Where clients reach it by QUIC, and by TCP; 1320 is the protocol's own port.
    pub listen: SocketAddr,
    /// What it is to its users.
    pub roles: BTreeSet<ServerRole>,
    /// Who they are.
    pub users: UserPolicy,
    /// Who reads what strangers answer them.
    pub inbox: InboxPolicy,
    /// How clients reach the cluster from the Internet, the preferred way first.
    pub urls: Vec<String>,
    /// Through whom it gets into the DHT of BitTorrent, `host:port`; it stays out where there is nobody.
    pub dht_bootstrap_nodes: Vec<String>,
    /// How long the cluster may take for a step.
    pub cluster_timeout: Duration,
    /// Limits on stored data.
    pub storage: StorageLimits,
}

/// Limits on the data that Mosaic stores.
#[derive(Clone, Copy, Debug)]
pub struct StorageLimits {
    /// The disk usage, in percent, at which Mosaic begins to reject new data.
    pub disk_percent: u8,
    /// The quota for all anonymous data in the cluster, in bytes.
    pub anonymous_bytes: u64,
    /// The time after which anonymous data expires.
    pub anonymous_retention: Duration,
}

impl Default for StorageLimits {
    fn default() -> Self {
        Self {
            // The reserves end at 70%, well before messages are limited at 80%.
            disk_percent: 60,
            // Enough for thousands of pictures, and a small part of the smallest useful disk.
            anonymous_bytes: 1 << 30,
            // Long enough for a recipient to return from a vacation.
            anonymous_retention: Duration::from_secs(30 * 24 * 60 * 60),
        }
    }
}

/// Whose server it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UserPolicy {
    /// Whoever wants it to be theirs.
    #[default]
    Everybody,
    /// Whom operators have added.
    Added,
}

/// Who reads a record for everybody that is kept only because it notifies a user. That user always does, and its author.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum InboxPolicy {
    /// Everybody.
    #[default]
    Public,
    /// Everybody, once an operator has approved of it.
    Moderated,
    /// Nobody else.
    Private,
}

impl MosaicConfig {
    /// A server that listens there, and is everything to everybody.
    pub fn new(listen: SocketAddr) -> Self {
        let (roles, users) = (ServerRole::ALL.into(), UserPolicy::Everybody);
        let (urls, dht_bootstrap_nodes, cluster_timeout) =
            (Vec::new(), Vec::new(), Duration::from_secs(10));
        let storage = StorageLimits::default();
        Self {
            listen,
            roles,
            users,
            inbox: InboxPolicy::Public,
            urls,
            dht_bootstrap_nodes,
            cluster_timeout,
            storage,
        }
    }
}
