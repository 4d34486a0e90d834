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
    /// The Mosaic roles that the server provides. Must be the same on every node.
    pub(crate) roles: BTreeSet<ServerRole>,
    /// The policy for which users the server hosts. Must be the same on every node.
    pub(crate) users: UserPolicy,
    /// Who may read the replies that this server's users receive from people that it does not host.
    /// Must be the same on every node.
    pub(crate) inbox: InboxPolicy,
    /// The public Mosaic URLs of the cluster. Must be the same on every node.
    pub(crate) urls: Vec<String>,
    /// Bootstrap nodes of the BitTorrent DHT. The DHT is not used if empty.
    pub(crate) dht_bootstrap_nodes: Vec<String>,
    /// The percentage of the disk that must be full before the Mosaic frontend begins to reject new
    /// data.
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
    /// Returns the limits on stored data.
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
