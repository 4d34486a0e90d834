//! Where the nodes of a cluster listen.
//!
//! Node i has the address 127.20.0.i, so that what goes between two nodes can be told from all else.
//! Where links are impaired its peers know it as 127.20.9.i ([`crate::faults::Links`]).

use std::net::{IpAddr, Ipv4Addr};

/// The most nodes that a cluster is formed of: the largest one that is tested.
pub(super) const MAX_INITIAL_NODES: u16 = 5;
/// The most nodes at a time: one joins before another leaves.
pub(super) const MAX_NODES: u16 = MAX_INITIAL_NODES + 1;

/// Where a node itself listens.
pub fn node_ip(id: u16) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(127, 20, 0, id as u8))
}

/// Where the proxy in front of a node listens.
pub fn proxy_ip(id: u16) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(127, 20, 9, id as u8))
}
