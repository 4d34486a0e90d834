//! Per-address connection limit and usage tracking.
//!
//! An address may hold `free² / capacity + 1` connections, where `free` is the number of unused
//! slots. One address can therefore take about 40% of an empty listener, and exhausting 50,000
//! slots takes about 420 addresses. With a limit of `free`, 16 would be enough.

use std::{
    collections::HashMap,
    fmt,
    net::{IpAddr, Ipv6Addr},
    sync::{Arc, atomic::AtomicUsize},
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::Rate;

/// The key for per-address limits: an IPv4 address or an IPv6 /48 prefix.
///
/// A /48 is the largest block that one customer usually gets, so its 65,536 subnets count as one
/// client.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct ClientAddr {
    network: IpAddr,
    /// Whether the operator has marked the address as shared by many users.
    is_shared: bool,
    /// Whether the key stands for the clients that a proxy did not clearly identify.
    is_ambiguous: bool,
}

/// Multiplier for the limits of a shared address, such as a school or a mobile carrier's proxy.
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
    /// Returns a copy with the shared flag set to `is_shared`.
    pub(crate) fn with_shared(self, is_shared: bool) -> Self {
        Self { is_shared, ..self }
    }

    /// Returns a copy that is marked as standing for a proxy's unidentified clients, if
    /// `is_ambiguous` is set.
    pub(crate) fn with_ambiguous(self, is_ambiguous: bool) -> Self {
        Self { is_ambiguous, ..self }
    }

    /// Returns the string that identifies this address in stored limits. Addresses are personal
    /// data, so the caller must conceal it with a secret.
    ///
    /// The string changes when the address is marked as shared, which resets its earlier usage.
    pub fn limit_key(&self) -> String {
        let shared = if self.is_shared { " shared" } else { "" };
        let ambiguous = if self.is_ambiguous { " unclear" } else { "" };
        format!("{}{shared}{ambiguous}", self.network)
    }

    /// Returns `count`, multiplied by 100 if the address is shared.
    pub fn scale_limit(&self, count: u32) -> u32 {
        if self.is_shared { count.saturating_mul(SHARED_ADDRESS_FACTOR) } else { count }
    }

    /// Returns the rate and burst, each multiplied by 100 if the address is shared.
    pub fn scale_rate(&self, Rate { per_second, burst }: Rate) -> Rate {
        Rate { per_second: self.scale_limit(per_second), burst: self.scale_limit(burst) }
    }
}

/// Hides the IP address, because addresses are personal data and must not be logged.
impl fmt::Debug for ClientAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClientAddr(…)")
    }
}

/// Returns the connection limit for one address, given the `free` slots that remain after its next
/// connection.
pub(crate) fn per_client_limit(free: usize, capacity: usize) -> usize {
    free.saturating_mul(free) / capacity + 1
}

/// Returns `true` if so few slots are free that long polls should be evicted. The margin is 2,
/// because under [`per_client_limit`] one connection can use up two slots.
pub(crate) fn is_nearly_full(free: usize, capacity: usize) -> bool {
    free <= capacity / 32 + 2
}

/// Resources used by all connections of one client address.
#[derive(Default)]
struct ClientUsage {
    connections: usize,
    memory_usage: Arc<AtomicUsize>,
    /// Notified when the address is close to its connection limit.
    nearly_full: Arc<Notify>,
}

/// Counts the connections of each client address on a listener.
#[derive(Default)]
pub(crate) struct ConnectionLimiter(Mutex<HashMap<ClientAddr, ClientUsage>>);

impl ConnectionLimiter {
    /// Acquires a permit for a connection or a proxied request. Returns `None` if `client` already
    /// holds `limit` permits.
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
            // Remove the entry that was just created, because no permit will clean it up.
            if usage.connections == 0 {
                clients.remove(&client);
            }
            return None;
        }
        usage.connections += 1;
        let memory_usage = Arc::clone(&usage.memory_usage);
        Some(ConnectionPermit { limiter: Arc::clone(self), client, memory_usage })
    }

    /// Returns the signal for when `client` nears its limit, or `None` if it has no connections.
    pub(crate) fn nearly_full(&self, client: ClientAddr) -> Option<Arc<Notify>> {
        self.0.lock().get(&client).map(|usage| Arc::clone(&usage.nearly_full))
    }
}

/// Counts one connection against a client address until dropped.
pub(crate) struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    client: ClientAddr,
    /// Bytes of the client memory budget that the address holds.
    pub(crate) memory_usage: Arc<AtomicUsize>,
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut clients = self.limiter.0.lock();
        let usage = clients.get_mut(&self.client).expect("the entry exists while a permit is held");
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
        assert!(
            limiter.try_acquire(client("192.0.0.1"), 200).is_none(),
            "an explicit limit should apply even if slots are free"
        );
        drop(permits);
        assert!(limiter.0.lock().is_empty());
    }
}
