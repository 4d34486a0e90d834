//! How Mosaic clients reach this node, and what it is to them.

use std::{collections::BTreeSet, net::SocketAddr};

use heliograph_mosaic_wire::Role;
use serde::{Deserialize, Serialize};

use crate::doors::{Inbox, Users};

/// The Mosaic server.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct MosaicSection {
    /// Where clients reach this node by QUIC (UDP) and TCP; without it there is no Mosaic server.
    pub(crate) listen: Option<SocketAddr>,
    /// What the server is to its users; the same on every node.
    pub(crate) roles: BTreeSet<Role>,
    /// Who they are; the same on every node.
    pub(crate) users: Users,
    /// Who reads what strangers answer them; the same on every node.
    pub(crate) inbox: Inbox,
    /// How clients reach the cluster from the Internet; the same on every node.
    pub(crate) urls: Vec<String>,
    /// Nodes through which it gets into the DHT of BitTorrent; without any it stays out.
    pub(crate) dht: Vec<String>,
}

impl Default for MosaicSection {
    fn default() -> Self {
        Self {
            listen: None,
            roles: Role::ALL.into(),
            users: Users::default(),
            inbox: Inbox::default(),
            urls: Vec::new(),
            dht: Vec::new(),
        }
    }
}

impl MosaicSection {
    /// Whether strangers' answers are to be withheld where nobody is a stranger.
    pub(super) fn withholds_in_vain(&self) -> bool {
        self.inbox != Inbox::Public
            && self.users == Users::Everybody
            && self.roles.contains(&Role::Outbox)
    }
}
