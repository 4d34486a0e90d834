//! Limits the incoming handshakes of a listener, so that strangers cannot keep members out.
//!
//! A source is not authenticated until its handshake is complete, so the limits depend on its IP
//! address. Strangers, which include joining nodes, share half of the slots, and each network gets
//! only a few. A member's address may use any free slot, because many nodes can share one host.

use std::{
    net::{IpAddr, Ipv6Addr},
    sync::{Arc, Weak},
};

/// Maximum number of handshakes in progress. 64 is several times the number of nodes that normally
/// reconnect at the same time.
pub(crate) const MAX_HANDSHAKES: usize = 64;

/// Maximum number of handshakes from one IPv4 address or IPv6 /48 prefix that is not a member's. 8
/// lets four nodes behind one NAT address open both of their connections at the same time.
const MAX_HANDSHAKES_PER_NETWORK: usize = 8;

/// Occupies a slot until it is dropped.
pub(crate) type HandshakePermit = Arc<()>;

/// The handshakes in progress, each with its network, or with `None` if it is a member's.
#[derive(Default)]
pub(crate) struct HandshakeSlots(Vec<(Option<IpAddr>, Weak<()>)>);

impl HandshakeSlots {
    /// Returns a permit for a handshake from `ip`, or `None` if a limit is reached. The source must
    /// have proven that it receives packets at `ip`.
    pub(crate) fn try_acquire(&mut self, ip: IpAddr, is_member: bool) -> Option<HandshakePermit> {
        self.0.retain(|(_, permit)| permit.strong_count() > 0);
        let network = match ip {
            IpAddr::V6(ip) => IpAddr::V6(Ipv6Addr::from_bits(ip.to_bits() >> 80 << 80)),
            IpAddr::V4(_) => ip,
        };
        let strangers = || self.0.iter().filter_map(|(other, _)| *other);
        let has_share = strangers().count() < MAX_HANDSHAKES / 2
            && strangers().filter(|other| *other == network).count() < MAX_HANDSHAKES_PER_NETWORK;
        if self.0.len() >= MAX_HANDSHAKES || !(is_member || has_share) {
            return None;
        }
        let permit = Arc::new(());
        self.0.push(((!is_member).then_some(network), Arc::downgrade(&permit)));
        Some(permit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_network_gets_few_slots_and_member_address_gets_all() {
        let mut slots = HandshakeSlots::default();
        let subnet = |number: u16| IpAddr::from([0x2001, 0xdb8, 1, number, 0, 0, 0, 1]);
        let held: Vec<_> = (0..100).filter_map(|n| slots.try_acquire(subnet(n), false)).collect();
        assert_eq!(held.len(), MAX_HANDSHAKES_PER_NETWORK);
        drop(held);
        let held: Vec<_> = (0..100).filter_map(|_| slots.try_acquire(subnet(0), true)).collect();
        assert_eq!(held.len(), MAX_HANDSHAKES);
    }
}
