//! Configuration of the Mosaic frontend.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use heliograph_mosaic_wire::ServerRole;
use serde::{Deserialize, Serialize};

use crate::admission_webhook::AdmissionWebhookConfig;

/// Configuration of a node's Mosaic server.
#[derive(Clone, Debug)]
pub struct MosaicConfig {
    /// The address to listen on for QUIC and TCP. Mosaic's standard port is 1320.
    pub listen: SocketAddr,
    /// The server's roles, which select the records that it stores for its users:
    ///
    /// - Outbox: records that the users publish.
    /// - Inbox: public records that are addressed to the users.
    /// - Encryption: private records that are sent to the users.
    pub roles: BTreeSet<ServerRole>,
    /// The policy that selects which users this server stores data for.
    pub users: UserPolicy,
    /// Selects who can read replies from outside authors. An outside author is an author who is not
    /// a user of this server.
    pub inbox: InboxPolicy,
    /// The cluster's public Mosaic URLs, in order of preference.
    pub urls: Vec<String>,
    /// Bootstrap nodes of the BitTorrent DHT, as `host:port`. An empty list disables the DHT.
    pub dht_bootstrap_nodes: Vec<String>,
    /// Timeout for a single read or write in the cluster.
    pub cluster_timeout: Duration,
    /// Limits on the disk space that Mosaic records and blobs may use.
    pub storage: StorageLimits,
    /// The service that accepts or rejects each new record and blob, if any.
    pub admission_webhook: Option<AdmissionWebhookConfig>,
}

/// Limits on the disk space that Mosaic records and blobs may use.
#[derive(Clone, Copy, Debug)]
pub struct StorageLimits {
    /// The disk usage, in percent, at which Mosaic begins to reject new data.
    pub disk_percent: u8,
    /// Cluster-wide quota for anonymous data, in bytes. A blob is anonymous if it was uploaded
    /// without authentication. A record is anonymous if only its author may read it, but the
    /// submitting client was not authenticated as the author.
    pub anonymous_bytes: u64,
    /// Time for which anonymous data is kept. A blob is anonymous if it was uploaded without
    /// authentication. A record is anonymous if only its author may read it, but the submitting
    /// client was not authenticated as the author.
    pub anonymous_retention: Duration,
    /// Quota for the private messages from one sender that one recipient has not deleted, in bytes.
    pub sender_bytes: u64,
}

impl Default for StorageLimits {
    fn default() -> Self {
        Self {
            // The least important Mosaic data is rejected at 60% disk usage, more important data at
            // 65%, and the most important data at 70%. Mosaic thus stops well before the relay
            // starts to limit messages at 80%.
            disk_percent: 60,
            // The quota for anonymous data is 1 GiB. That holds thousands of pictures, and is a
            // small part of even the smallest useful disk.
            anonymous_bytes: 1 << 30,
            // Keep anonymous data for 30 days, which is long enough for its recipient to return
            // from a vacation.
            anonymous_retention: Duration::from_secs(30 * 24 * 60 * 60),
            // 16 MiB hold about 12,000 short messages, which is years of a conversation.
            sender_bytes: 16 << 20,
        }
    }
}

/// The policy that selects which users this server stores data for.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum UserPolicy {
    /// The server accepts data from any user.
    #[default]
    Everyone,
    /// The server serves only users that an operator has added.
    Allowlist,
}

/// Selects who can read public records, such as replies, from outside authors. An outside author is
/// an author who is not a user of this server. The server stores such a record only because the
/// record is addressed to one of the server's users.
///
/// That user and the record's author can always read the record.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum InboxPolicy {
    /// Any client can read the replies that users of this server receive from other authors.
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
            admission_webhook: None,
        }
    }

    /// Returns `true` if any client that has the hash of a blob may download the blob.
    pub(crate) fn has_public_blobs(&self) -> bool {
        self.roles.contains(&ServerRole::Outbox)
            || self.roles.contains(&ServerRole::Inbox) && self.inbox == InboxPolicy::Public
    }
}
