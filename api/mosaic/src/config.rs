//! Configuration of the Mosaic frontend.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use heliograph_mosaic_wire::ServerRole;
use serde::{Deserialize, Serialize};

/// Configuration of a node's Mosaic server.
#[derive(Clone, Debug)]
pub struct MosaicConfig {
    /// The address to listen on for QUIC and TCP. Mosaic's standard port is 1320.
    pub listen: SocketAddr,
    /// The Mosaic roles (outbox, inbox, encryption) that this server performs for its users.
    pub roles: BTreeSet<ServerRole>,
    /// The policy that selects which users this server stores data for.
    pub users: UserPolicy,
    /// The policy that selects who can read outside replies to this server's users.
    pub inbox: InboxPolicy,
    /// The cluster's public Mosaic URLs, in order of preference.
    pub urls: Vec<String>,
    /// Bootstrap nodes of the BitTorrent DHT, as `host:port`. An empty list disables the DHT.
    pub dht_bootstrap_nodes: Vec<String>,
    /// Timeout for a single read or write in the cluster.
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
            // With the two 5% reserves, Mosaic stops at 70% disk usage, well before messages are
            // limited at 80%.
            disk_percent: 60,
            // 1 GiB holds thousands of pictures, and is a small part of the smallest useful disk.
            anonymous_bytes: 1 << 30,
            // 30 days is long enough for a recipient to return from a vacation.
            anonymous_retention: Duration::from_secs(30 * 24 * 60 * 60),
        }
    }
}

/// The policy that selects which users this server stores data for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UserPolicy {
    /// The server accepts data from any user.
    #[default]
    Everyone,
    /// The server serves only users that an operator has added.
    Allowlist,
}

/// The read policy for public records that are stored only because they notify a user of this
/// server.
///
/// The notified user and the record's author can always read such a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum InboxPolicy {
    /// Any client can read the record.
    #[default]
    Public,
    /// Any client can read the record after an operator has approved it.
    Moderated,
    /// Only the author and the notified users can read the record.
    Private,
}

impl MosaicConfig {
    /// Creates a configuration that listens on `listen` and offers all roles to all users.
    pub fn new(listen: SocketAddr) -> Self {
        let (roles, users) = (ServerRole::ALL.into(), UserPolicy::Everyone);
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

    /// Returns `true` if any client that has the hash of a blob may download the blob.
    pub(crate) fn has_public_blobs(&self) -> bool {
        self.roles.contains(&ServerRole::Outbox)
            || self.roles.contains(&ServerRole::Inbox) && self.inbox == InboxPolicy::Public
    }
}
