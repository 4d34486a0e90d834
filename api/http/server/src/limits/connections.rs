//! Limits the number of connections from each client address.
//!
//! An address may hold `free² / capacity + 1` connections. `capacity` is the listener's maximum
//! number of connections, and `free` is the unused part of that maximum.
//!
//! On an idle listener, one address can therefore open about 40% of the maximum. An attacker needs
//! about 420 addresses to use up 50,000 connections. With the simpler limit of `free` connections
//! per address, an attacker would need only 16 addresses.
//!
//! The same limit applies to all networks of one IPv6 provider together.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::Rate;

/// The one key that identifies a client for CPU, cluster work, memory, connections and storage.
///
/// The key has two levels:
///
/// - The *network* is an IPv4 address or an IPv6 /48 prefix. A /48 is the largest block that one
///   customer usually gets, so its 65,536 subnets count as one client.
/// - The *provider* is an IPv6 /32 prefix. An IPv4 address or an address that is marked as shared
///   has no provider, and is its own top level.
///
/// A limit that is a share of a pool applies at both levels. A fixed limit, such as a rate, applies
/// only to the network, because a provider can be a whole mobile carrier.
#[derive(Clone, Copy, PartialEq, Eq, Hash, derive_more::Debug)]
// `Debug` hides the IP address, because addresses are personal data and must not be logged.
#[debug("ClientAddr(…)")]
pub struct ClientAddr {
    network: IpAddr,
    /// Whether the operator has marked the address as shared by many users.
    is_shared: bool,
    /// Whether the request came through a proxy that did not clearly identify the client. All such
    /// requests from one proxy share their limits.
    is_ambiguous: bool,
}

/// The addresses that share a limit at one level of a [`ClientAddr`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, derive_more::Debug)]
// `Debug` hides the prefix, for the same reason as in `ClientAddr`.
pub enum AddressGroup {
    /// An IPv6 /32 prefix.
    #[debug("AddressGroup(…)")]
    Provider(u32),
    /// An IPv4 address or an IPv6 /48 prefix.
    #[debug("AddressGroup(…)")]
    Network(ClientAddr),
}

/// Factor by which per-address limits are raised for an IP address that many users share, such as
/// the address of a school or of a mobile carrier's proxy.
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
    /// Returns a copy that records whether many users share this address. A shared address gets
    /// higher limits.
    pub(crate) fn with_shared(self, is_shared: bool) -> Self {
        Self { is_shared, ..self }
    }

    /// Returns a copy that records whether the request came through a proxy that did not clearly
    /// identify the client.
    pub(crate) fn with_ambiguous(self, is_ambiguous: bool) -> Self {
        Self { is_ambiguous, ..self }
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.is_shared
    }

    /// Returns the /32 prefix of an IPv6 address, which is the block that one provider usually gets.
    pub(crate) fn provider_prefix(&self) -> Option<u32> {
        heliograph_cluster_api::storage::provider_prefix(self.network)
    }

    /// Returns the client's provider, or its network if it has no provider.
    pub(crate) fn top_level(self) -> AddressGroup {
        self.provider().unwrap_or(AddressGroup::Network(self))
    }

    fn provider(self) -> Option<AddressGroup> {
        self.provider_prefix().filter(|_| !self.is_shared).map(AddressGroup::Provider)
    }

    /// Returns the client's provider, if it has one, and its network.
    pub fn groups(self) -> impl Iterator<Item = AddressGroup> {
        self.provider().into_iter().chain([AddressGroup::Network(self)])
    }

    /// Returns the client's IPv4 address or IPv6 /48 prefix. It must not be logged or stored.
    pub fn network(&self) -> IpAddr {
        self.network
    }

    /// Returns the storage key for this address's usage counters. The key contains the IP address,
    /// which is personal data, so the caller must conceal the key with a secret.
    ///
    /// The key changes when the operator marks the address as shared by many users. The counters of
    /// the address then start again from zero.
    pub fn limit_key(&self) -> String {
        let shared = if self.is_shared { " shared" } else { "" };
        let ambiguous = if self.is_ambiguous { " unclear" } else { "" };
        format!("{}{shared}{ambiguous}", self.network)
    }

    /// Returns the limit `count` adjusted for this address. The limit is multiplied by 100 if the
    /// operator has marked the address as shared by many users.
    pub fn scale_limit(&self, count: u32) -> u32 {
        if self.is_shared { count.saturating_mul(SHARED_ADDRESS_FACTOR) } else { count }
    }

    /// Returns the rate limit adjusted for this address. The sustained rate and the burst size are
    /// multiplied by 100 if the operator has marked the address as shared by many users.
    pub fn scale_rate(&self, Rate { per_second, burst }: Rate) -> Rate {
        Rate { per_second: self.scale_limit(per_second), burst: self.scale_limit(burst) }
    }
}

/// Returns the maximum number of connections for one network or provider. `capacity` is the
/// listener's total limit, and `free` is how much of it remains unused after the new connection.
pub(crate) fn per_client_limit(free: usize, capacity: usize) -> usize {
    free.saturating_mul(free) / capacity + 1
}

/// Returns `true` if a connection limit is almost reached. The server should then end long polls
/// early to make room for new connections.
///
/// The threshold includes a margin of 2, because one new connection can reduce `free` by 2. The
/// connection adds 1 to its address's connection count, and can also lower that address's
/// [`per_client_limit`] by 1.
pub(crate) fn is_nearly_full(free: usize, capacity: usize) -> bool {
    free <= capacity / 32 + 2
}

/// Resources used by all connections of one network or provider.
#[derive(Default)]
struct ClientUsage {
    connections: usize,
    /// Notified when the network or provider has almost reached its maximum number of connections.
    nearly_full: Arc<Notify>,
}

/// Counts the connections of each network and provider on a listener.
#[derive(Default)]
pub(crate) struct ConnectionLimiter(Mutex<HashMap<AddressGroup, ClientUsage>>);

impl ConnectionLimiter {
    /// Counts a connection or a proxied request toward the connection limits of `client`, until the
    /// returned permit is dropped. Returns `None` if the client's network or provider already holds
    /// `share` permits, or if its network already holds `network_limit` permits.
    pub(crate) fn try_acquire(
        self: &Arc<Self>,
        client: ClientAddr,
        share: usize,
        network_limit: usize,
    ) -> Option<ConnectionPermit> {
        let (mut groups, mut is_allowed) = (self.0.lock(), true);
        for group in client.groups() {
            let limit = match group {
                AddressGroup::Provider(_) => share,
                AddressGroup::Network(_) => share.min(network_limit),
            };
            let usage = groups.entry(group).or_default();
            usage.connections += 1;
            if is_nearly_full(limit.saturating_sub(usage.connections), limit) {
                usage.nearly_full.notify_one();
            }
            is_allowed &= usage.connections <= limit;
        }
        drop(groups);
        // If the connection is not allowed, dropping the permit restores the counts.
        let permit = ConnectionPermit { limiter: Arc::clone(self), client };
        is_allowed.then_some(permit)
    }

    /// Returns a `Notify` for the top level of `client` and one for its network. Each fires when
    /// that level has almost reached its connection limit.
    pub(crate) fn nearly_full(&self, client: ClientAddr) -> [Arc<Notify>; 2] {
        let groups = self.0.lock();
        [client.top_level(), AddressGroup::Network(client)].map(|group| {
            groups.get(&group).map(|usage| Arc::clone(&usage.nearly_full)).unwrap_or_default()
        })
    }
}

/// Counts one connection against a client address until dropped.
pub(crate) struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    client: ClientAddr,
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut groups = self.limiter.0.lock();
        for group in self.client.groups() {
            let usage = groups.get_mut(&group).expect("the entry exists while a permit is held");
            usage.connections -= 1;
            if usage.connections == 0 {
                groups.remove(&group);
            }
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
        assert_eq!(format!("{:?}", client("192.0.2.1")), "ClientAddr(…)");
    }

    #[test]
    fn share_applies_to_provider_and_fixed_limit_only_to_network() {
        let limiter = Arc::new(ConnectionLimiter::default());
        let acquire = |client| limiter.try_acquire(client, 2, 1);
        let first = acquire(client("2001:db8:1::1")).unwrap();
        assert!(acquire(client("2001:db8:1::2")).is_none());
        let second = acquire(client("2001:db8:2::1")).unwrap();
        assert!(acquire(client("2001:db8:3::1")).is_none());
        assert!(acquire(client("2001:db8:3::1").with_shared(true)).is_some());
        assert!(acquire(client("2001:db9:3::1")).is_some());
        drop((first, second));
        assert!(limiter.0.lock().is_empty());
    }

    #[test]
    fn four_hundred_greedy_addresses_do_not_exhaust_listener() {
        const CAPACITY: usize = 50_000;
        let limiter = Arc::new(ConnectionLimiter::default());
        let mut permits = Vec::new();
        let hoarders =
            (0..400).map(|number| client(&format!("192.0.{}.{}", number / 200, number % 200)));
        for hoarder in hoarders {
            while let Some(permit) = limiter.try_acquire(
                hoarder,
                per_client_limit(CAPACITY - permits.len() - 1, CAPACITY),
                usize::MAX,
            ) {
                permits.push(permit);
            }
        }
        let held_by =
            |client: ClientAddr| permits.iter().filter(|permit| permit.client == client).count();
        assert_eq!(held_by(client("192.0.0.0")), 19_098);
        assert_eq!(held_by(client("192.0.0.1")), 9_318);
        let limit = per_client_limit(CAPACITY - permits.len() - 1, CAPACITY);
        assert!(limiter.try_acquire(client("192.0.2.3"), limit, usize::MAX).is_some());
        assert!(
            limiter.try_acquire(client("192.0.0.1"), usize::MAX, 200).is_none(),
            "an explicit limit should apply even if slots are free"
        );
        drop(permits);
        assert!(limiter.0.lock().is_empty());
    }
}
