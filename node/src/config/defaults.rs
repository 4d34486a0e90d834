//! What holds where the configuration says nothing.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use heliograph_server::Subnet;

/// Design decision 1.
pub(super) fn shards() -> u16 {
    16
}

/// Design decision 1.
pub(super) fn replicas() -> u8 {
    3
}

/// Longer than an upgrade of a node takes with its restart, and far shorter than it takes on
/// average for a second disk to die.
pub(super) fn replace_after() -> Duration {
    Duration::from_secs(10 * 60)
}

pub(super) fn peer_listen() -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), super::DEFAULT_PEER_PORT)
}

pub(super) fn client_listen() -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 8443)
}

pub(super) fn admin_listen() -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7401)
}

/// The published contract of the front door.
pub(super) fn timestamp_skew() -> Duration {
    Duration::from_secs(300)
}

/// Whoever else can speak to loopback could change the requests themselves.
pub(super) fn trusted_proxies() -> Vec<Subnet> {
    Subnet::LOOPBACK.to_vec()
}

/// At 10 KB a TLS connection this is half a GB.
pub(super) fn max_connections() -> usize {
    50_000
}

/// The server's own default.
pub(super) fn frontend_cpu_share() -> u8 {
    heliograph_server::ListenerLimits::default().frontend_cpu_percent
}
