//! Configuration of the Mosaic frontend. Its policies and quotas are cluster settings.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use heliograph_cluster_api::settings::{InboxPolicy, Settings};
use heliograph_mosaic_wire::ServerRole;

use crate::admission_webhook::AdmissionWebhookConfig;

/// Configuration of a node's Mosaic server.
#[derive(Clone, Debug)]
pub struct MosaicConfig {
    /// The address to listen on for QUIC and TCP. Mosaic's standard port is 1320.
    pub listen: SocketAddr,
    /// The cluster's public Mosaic URLs, in order of preference.
    pub urls: Vec<String>,
    /// Bootstrap nodes of the BitTorrent DHT, as `host:port`. An empty list disables the DHT.
    pub dht_bootstrap_nodes: Vec<String>,
    /// Timeout for a single read or write in the cluster.
    pub cluster_timeout: Duration,
    /// The disk usage, in percent, at which Mosaic begins to reject new data.
    pub disk_percent: u8,
    /// The service that accepts or rejects each new record and blob, if any.
    pub admission_webhook: Option<AdmissionWebhookConfig>,
}

impl MosaicConfig {
    /// The default of `disk_percent`. The least important Mosaic data is rejected at 60% disk usage,
    /// more important data at 65%, and the most important data at 70%. Mosaic thus stops well before
    /// the relay starts to limit messages at 80%.
    pub const DEFAULT_DISK_PERCENT: u8 = 60;

    /// Creates a configuration that listens on `listen`.
    pub fn new(listen: SocketAddr) -> Self {
        Self {
            listen,
            urls: Vec::new(),
            dht_bootstrap_nodes: Vec::new(),
            cluster_timeout: Duration::from_secs(10),
            disk_percent: Self::DEFAULT_DISK_PERCENT,
            admission_webhook: None,
        }
    }
}

/// Returns the server's roles, which select the records that it stores for its users.
pub(crate) fn server_roles(settings: &Settings) -> BTreeSet<ServerRole> {
    ServerRole::ALL.into_iter().filter(|role| settings.has_mosaic_role(&role.to_string())).collect()
}

/// Returns `true` if any client that has the hash of a blob may download the blob.
pub(crate) fn has_public_blobs(settings: &Settings) -> bool {
    settings.has_mosaic_role("outbox")
        || settings.has_mosaic_role("inbox") && settings.mosaic_inbox == InboxPolicy::Public
}
