//! Default values of configuration keys.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use heliograph_server::Subnet;

/// Returns the default number of shards (the Raft groups that store the data) in a new cluster.
pub(super) fn shards() -> u16 {
    16
}

/// Default number of replicas per shard. Three replicas tolerate the loss of one node.
pub(super) fn replicas() -> u8 {
    3
}

/// Default time that a node may be unreachable before its replicas are recreated on other nodes. It
/// is longer than a node needs for an upgrade. It is far shorter than the mean time until a second
/// disk fails.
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

/// Default for the maximum difference between a request's timestamp and the node's clock. The MOSA
/// API documentation specifies this value.
pub(super) fn timestamp_skew() -> Duration {
    Duration::from_secs(300)
}

/// Returns the default networks of trusted reverse proxies: loopback only. Trusting local processes
/// adds no risk, because they could alter the requests anyway.
pub(super) fn trusted_proxies() -> Vec<Subnet> {
    Subnet::LOOPBACK.to_vec()
}

/// Default maximum number of client connections. Each TLS connection uses about 10 KB of memory, so
/// this many connections use 500 MB.
pub(super) fn max_connections() -> usize {
    50_000
}

/// Default percentage of the worker threads that the Mosaic and Meshtastic frontends may each use.
/// The value comes from `heliograph_server`.
pub(super) fn frontend_cpu_share() -> u8 {
    heliograph_server::ListenerLimits::default().frontend_cpu_percent
}
