//! Who stands behind an address, and what all connections from there hold together.
//!
//! The fuller a port is, the fewer connections a source may have: the free part of those that are still free.
//! So whoever opens one after the other has four tenths of an empty port and no more, and of a port of 50,000
//! it takes 420 such sources to keep others out. Were it all that are free, 16 would do.

use std::{
    collections::HashMap,
    fmt,
    net::{IpAddr, Ipv6Addr},
    sync::{Arc, atomic::AtomicUsize},
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::Rate;

/// What one customer of a network has: an IPv4 address, or the first 48 bits of an IPv6 address. Many have
/// fewer networks than those 65,536; whoever has them all is one source all the same.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct ClientAddr {
    network: IpAddr,
    /// Whether many people share it, by what operators say.
    is_shared: bool,
    /// Whether it is those whom a proxy brings without saying clearly who they are.
    is_ambiguous: bool,
}

/// How many times as much a source may that many people share: a school, or a mobile carrier's proxy.
const SHARED_ADDRESS_FACTOR: u32 = 100;

impl From<IpAddr> for ClientAddr {
    fn from(address: IpAddr) -> Self {
        let network = match address.to_canonical() {
            IpAddr::V6(address) => {
                let network = u128::from(address) >> 80 << 80;
                Ipv6Addr::from(network).into()
            }
            address => address,
        };
        Self { network, is_shared: false, is_ambiguous: false }
    }
}

impl ClientAddr {
    /// The same, where many people share it or not.
    pub(crate) fn with_shared(self, is_shared: bool) -> Self {
        Self { is_shared, ..self }
    }

    /// The same, or those whom it brings as a proxy without saying clearly who they are.
    pub(crate) fn with_ambiguous(self, is_ambiguous: bool) -> Self {
        Self { is_ambiguous, ..self }
    }

    /// What it is called where a secret hides it: an address is an identity. Once many share it, it has another name:
    /// what it had used up before does not count.
    pub fn limit_key(&self) -> String {
        let shared = if self.is_shared { " shared" } else { "" };
        let ambiguous = if self.is_ambiguous { " unclear" } else { "" };
        format!("{}{shared}{ambiguous}", self.network)
    }

    /// How many it may have, where one may have so many that few people share.
    pub fn scale_limit(&self, count: u32) -> u32 {
        if self.is_shared { count.saturating_mul(SHARED_ADDRESS_FACTOR) } else { count }
    }

    /// The same of a rate.
    pub fn scale_rate(&self, Rate { per_second, burst }: Rate) -> Rate {
        Rate { per_second: self.scale_limit(per_second), burst: self.scale_limit(burst) }
    }
}

/// Addresses are identities: they reach no log.
impl fmt::Debug for ClientAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Source(…)")
    }
}

/// How many connections one source may have, while `free` of all `places` are left beside its next one.
pub(crate) fn per_client_limit(free: usize, capacity: usize) -> usize {
    free.saturating_mul(free) / capacity + 1
}

/// Whether so few places are left that somebody who only waits should make room. By [`per_client_limit`] the next connection may
/// take two.
pub(crate) fn is_nearly_full(free: usize, capacity: usize) -> bool {
    free <= capacity / 32 + 2
}

/// What all connections of a source have.
#[derive(Default)]
struct ClientUsage {
    connections: usize,
    memory_usage: Arc<AtomicUsize>,
    /// Told when few places are left for it.
    nearly_full: Arc<Notify>,
}

/// The sources that have connections at a port.
#[derive(Default)]
pub(crate) struct ConnectionLimiter(Mutex<HashMap<ClientAddr, ClientUsage>>);

impl ConnectionLimiter {
    /// One more connection of `source`, or an unfinished request, where it has fewer than `most`.
    pub(crate) fn try_acquire(
        self: &Arc<Self>,
        client: ClientAddr,
        limit: usize,
    ) -> Option<ConnectionPermit> {
        let mut clients = self.0.lock();
        let usage = clients.entry(client).or_default();
        if is_nearly_full(limit.saturating_sub(usage.connections + 1), limit) {
            usage.nearly_full.notify_one();
        }
        if usage.connections >= limit {
            // One that has nothing is not kept.
            if usage.connections == 0 {
                clients.remove(&client);
            }
            return None;
        }
        usage.connections += 1;
        let memory_usage = Arc::clone(&usage.memory_usage);
        Some(ConnectionPermit { limiter: Arc::clone(self), client, memory_usage })
    }

    /// Told when few places are left for a source that is here.
    pub(crate) fn nearly_full(&self, client: ClientAddr) -> Option<Arc<Notify>> {
        self.0.lock().get(&client).map(|usage| Arc::clone(&usage.nearly_full))
    }
}

/// One connection of a source, while it lives.
pub(crate) struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    client: ClientAddr,
    /// What the source holds of the memory for clients.
    pub(crate) memory_usage: Arc<AtomicUsize>,
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut clients = self.limiter.0.lock();
        let usage = clients.get_mut(&self.client).expect("it is there while a visit lasts");
        usage.connections -= 1;
        if usage.connections == 0 {
            clients.remove(&self.client);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(address: &str) -> ClientAddr {
        address.parse::<IpAddr>().unwrap().into()
    }

    #[test]
    fn groups_ipv6_by_48_bit_prefix_and_ipv4_by_address() {
        assert_eq!(client("2001:db8:1:2::1"), client("2001:db8:1:ffff::9"));
        assert_ne!(client("2001:db8:1:2::1"), client("2001:db8:2:2::1"));
        assert_eq!(client("::ffff:192.0.2.1"), client("192.0.2.1"));
        assert_ne!(client("192.0.2.1"), client("192.0.2.2"));
        assert_eq!(format!("{:?}", client("192.0.2.1")), "Source(…)");
    }

    #[test]
    fn four_hundred_greedy_addresses_do_not_exhaust_listener() {
        const CAPACITY: usize = 50_000;
        let limiter = Arc::new(ConnectionLimiter::default());
        let mut permits = Vec::new();
        let hoarders =
            (0..400).map(|number| client(&format!("192.0.{}.{}", number / 200, number % 200)));
        for hoarder in hoarders {
            while let Some(permit) = limiter
                .try_acquire(hoarder, per_client_limit(CAPACITY - permits.len() - 1, CAPACITY))
            {
                permits.push(permit);
            }
        }
        let held_by =
            |client: ClientAddr| permits.iter().filter(|permit| permit.client == client).count();
        assert_eq!(held_by(client("192.0.0.0")), 19_098);
        assert_eq!(held_by(client("192.0.0.1")), 9_318);
        let limit = per_client_limit(CAPACITY - permits.len() - 1, CAPACITY);
        assert!(limiter.try_acquire(client("192.0.2.3"), limit).is_some());
        assert!(limiter.try_acquire(client("192.0.0.1"), 200).is_none(), "whatever is left");
        drop(permits);
        assert!(limiter.0.lock().is_empty());
    }
}
