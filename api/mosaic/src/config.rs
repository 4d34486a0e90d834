//! What can be set of the Mosaic server.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use heliograph_mosaic_wire::Role;
use serde::{Deserialize, Serialize};

/// The Mosaic server of a node.
#[derive(Clone, Debug)]
pub struct Config {
    /// Where clients reach it by QUIC, and by TCP; 1320 is the protocol's own port.
    pub listen: SocketAddr,
    /// What it is to its users.
    pub roles: BTreeSet<Role>,
    /// Who they are.
    pub users: Users,
    /// Who reads what strangers answer them.
    pub inbox: Inbox,
    /// How clients reach the cluster from the Internet, the preferred way first.
    pub urls: Vec<String>,
    /// Through whom it gets into the DHT of BitTorrent, `host:port`; it stays out where there is nobody.
    pub dht: Vec<String>,
    /// How long the cluster may take for a step.
    pub step_timeout: Duration,
}

/// Whose server it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Users {
    /// Whoever wants it to be theirs.
    #[default]
    Everybody,
    /// Whom operators have added.
    Added,
}

/// Who reads a record for everybody that is kept only because it notifies a user. That user always does, and its author.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Inbox {
    /// Everybody.
    #[default]
    Public,
    /// Everybody, once an operator has approved of it.
    Moderated,
    /// Nobody else.
    Private,
}

impl Config {
    /// A server that listens there, and is everything to everybody.
    pub fn at(listen: SocketAddr) -> Self {
        let (roles, users) = (Role::ALL.into(), Users::Everybody);
        let (urls, dht, step_timeout) = (Vec::new(), Vec::new(), Duration::from_secs(10));
        Self { listen, roles, users, inbox: Inbox::Public, urls, dht, step_timeout }
    }
}
