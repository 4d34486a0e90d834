//! Default values of configuration keys.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use heliograph_server::Subnet;

/// Default number of shards.
pub(super) fn shards() -> u16 {
    16
}

/// Default number of replicas per shard. Three replicas tolerate the loss of one node.
pub(super) fn replicas() -> u8 {
    3
}

/// Default delay before an unreachable node is replaced. Longer than a node upgrade, and far
/// shorter than the mean time to a second disk failure.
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

/// Default clock skew tolerance, as published in the MOSA API.
pub(super) fn timestamp_skew() -> Duration {
    Duration::from_secs(300)
}

/// Trusts proxies on loopback by default, because a local process could alter the requests anyway.
pub(super) fn trusted_proxies() -> Vec<Subnet> {
    Subnet::LOOPBACK.to_vec()
}

/// Default connection limit. At 10 KB per TLS connection, it takes 500 MB.
pub(super) fn max_connections() -> usize {
    50_000
}

/// Returns the server crate's default CPU share per frontend.
pub(super) fn frontend_cpu_share() -> u8 {
    heliograph_server::ListenerLimits::default().frontend_cpu_percent
}
