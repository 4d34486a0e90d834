//! How Mosaic clients reach this node, and what it is to them.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use heliograph_mosaic_wire::ServerRole;
use serde::{Deserialize, Serialize};

use super::Size;
use crate::frontends::{InboxPolicy, StorageLimits, UserPolicy};

/// The Mosaic server.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct MosaicSection {
    /// Where clients reach this node by QUIC (UDP) and TCP; without it there is no Mosaic server.
    pub(crate) listen: Option<SocketAddr>,
    /// What the server is to its users; the same on every node.
    pub(crate) roles: BTreeSet<ServerRole>,
    /// Who they are; the same on every node.
    pub(crate) users: UserPolicy,
    /// Who reads what strangers answer them; the same on every node.
    pub(crate) inbox: InboxPolicy,
    /// How clients reach the cluster from the Internet; the same on every node.
    pub(crate) urls: Vec<String>,
    /// Nodes through which it gets into the DHT of BitTorrent; without any it stays out.
    pub(crate) dht: Vec<String>,
    /// The disk usage, in percent, at which Mosaic begins to reject new data.
    pub(crate) disk_share: u8,
    /// The quota for all anonymous data in the cluster.
    pub(crate) anonymous_size: Size,
    /// The time after which anonymous data expires.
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
            dht: Vec::new(),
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

    /// Whether strangers' answers are to be withheld where nobody is a stranger.
    pub(super) fn has_ineffective_inbox_policy(&self) -> bool {
        self.inbox != InboxPolicy::Public
            && self.users == UserPolicy::Everybody
            && self.roles.contains(&ServerRole::Outbox)
    }
}
