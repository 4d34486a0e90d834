//! The loopback addresses of a local cluster's nodes and clients, and the zones of its nodes.
//!
//! Node `i` listens on `127.20.0.i`, so traffic between two nodes can be distinguished from all
//! other traffic. If links are proxied ([`crate::faults::LinkProxies`]), its peers reach it at
//! `127.20.9.i`.

use std::net::{IpAddr, Ipv4Addr};

/// The maximum number of nodes in a new cluster, which the scale-out benchmark uses.
pub(crate) const MAX_INITIAL_NODES: u16 = 12;
/// The maximum number of nodes at any time, which lets one node join before another leaves.
pub(crate) const MAX_NODES: u16 = MAX_INITIAL_NODES + 1;

/// Returns the IP address that a node listens on.
pub fn node_ip(id: u16) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(127, 20, 0, id as u8))
}

/// Returns the names of a cluster's zones: `a`, `b`, `c` and so on.
pub(crate) fn zone_names(zones: u16) -> Vec<String> {
    ('a'..='z').take(zones.into()).map(String::from).collect()
}

/// Returns the zone of a node, or an empty string if the cluster has no zones. Nodes are assigned
/// to the zones round-robin.
pub(crate) fn zone_of(id: u16, zones: u16) -> String {
    zone_names(zones).into_iter().cycle().nth(usize::from(id - 1)).unwrap_or_default()
}

/// Returns a separate source address for each of about 2 million clients, from `127.32.0.1` up.
pub(crate) fn client_ip(number: u32) -> IpAddr {
    IpAddr::V4(Ipv4Addr::from_bits(Ipv4Addr::new(127, 32, 0, 1).to_bits() + number))
}

/// Returns the IP address of the proxy in front of a node.
pub fn proxy_ip(id: u16) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(127, 20, 9, id as u8))
}

/// Returns the source address of an attack, from `127.64.0.1` up. Each is in its own /24 network.
pub(crate) fn attacker_ip(number: u32) -> IpAddr {
    // Wrap around, so that the address stays in the loopback range.
    let [.., high, low] = number.to_be_bytes();
    IpAddr::V4(Ipv4Addr::new(127, 64 + high % 64, low, 1))
}
