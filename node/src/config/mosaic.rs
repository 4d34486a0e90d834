//! The `[mosaic]` configuration section.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use heliograph_mosaic_wire::ServerRole;
use serde::{Deserialize, Serialize};

use super::Size;
use crate::frontends::{InboxPolicy, StorageLimits, UserPolicy};

/// Settings for the Mosaic frontend.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct MosaicSection {
    /// The listen address for QUIC (UDP) and TCP. Mosaic is disabled if unset.
    pub(crate) listen: Option<SocketAddr>,
    /// The roles of the Mosaic protocol that this server performs: outbox, inbox or encryption.
    /// Must be the same on every node.
    pub(crate) roles: BTreeSet<ServerRole>,
    /// Whether the Mosaic server stores records for all users, or only for those that an operator
    /// has added. Must be the same on every node.
    pub(crate) users: UserPolicy,
    /// Controls who may read the Mosaic replies that users of other servers send to this server's
    /// users. Must be the same on every node.
    pub(crate) inbox: InboxPolicy,
    /// The public URLs at which Mosaic clients reach the cluster. Must be the same on every node.
    pub(crate) urls: Vec<String>,
    /// The hosts that the Mosaic server contacts first to join the BitTorrent distributed hash
    /// table (DHT). If the list is empty, the DHT is not used.
    pub(crate) dht_bootstrap_nodes: Vec<String>,
    /// The Mosaic server rejects new data when this percentage of the disk is full.
    pub(crate) disk_share: u8,
    /// Maximum total size, across the cluster, of the Mosaic data that clients have submitted
    /// anonymously.
    pub(crate) anonymous_size: Size,
    /// The time after which Mosaic data that a client submitted anonymously is deleted.
    #[serde(with = "humantime_serde")]
    pub(crate) anonymous_retention: Duration,
}

impl Default for MosaicSection {
    fn default() -> Self {
        let limits = StorageLimits::default();
        Self {
            listen: None,
            roles: ServerRole::ALL.into(),
            users: UserPolicy::default(),
            inbox: InboxPolicy::default(),
            urls: Vec::new(),
            dht_bootstrap_nodes: Vec::new(),
            disk_share: limits.disk_percent,
            anonymous_size: Size(limits.anonymous_bytes),
            anonymous_retention: limits.anonymous_retention,
        }
    }
}

impl MosaicSection {
    /// Returns the limits on how much Mosaic data the server stores, and for how long.
    pub(crate) fn storage_limits(&self) -> StorageLimits {
        StorageLimits {
            disk_percent: self.disk_share,
            anonymous_bytes: self.anonymous_size.bytes(),
            anonymous_retention: self.anonymous_retention,
        }
    }

    /// Returns `true` if `mosaic.inbox` restricts who may read replies, but the restriction cannot
    /// work. That is the case if the server has the outbox role for all users, because it then
    /// publishes every author's records.
    pub(super) fn has_ineffective_inbox_policy(&self) -> bool {
        self.inbox != InboxPolicy::Public
            && self.users == UserPolicy::Everyone
            && self.roles.contains(&ServerRole::Outbox)
    }
}
