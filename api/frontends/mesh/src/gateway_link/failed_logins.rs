//! Limits how often a gateway's failed logins are written to the cluster.

use std::{collections::BTreeMap, time::Duration};

use heliograph_cache::TableMetrics;
use tokio::time::Instant;

/// Minimum time between two writes of a gateway's failed login. Radios retry at this interval.
const WRITE_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of gateways with a recent failed login. The failures are written one after
/// another, and a node cannot write many more within [`WRITE_INTERVAL`].
const CAPACITY: usize = 10_000;

/// The gateways with a recent failed login. A full table ignores further gateways, which retry.
pub(super) struct FailedLogins {
    /// The time of each gateway's failure, and whether it is unwritten.
    entries: BTreeMap<u32, (Instant, bool)>,
    metrics: TableMetrics,
}

impl Default for FailedLogins {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            metrics: TableMetrics::new("mesh_failed_logins", CAPACITY),
        }
    }
}

impl FailedLogins {
    /// Records a failed login. Returns `true` if it must be written.
    pub(super) fn record(&mut self, gateway: u32, now: Instant) -> bool {
        let previous = self.entries.get(&gateway);
        let is_recent = previous.is_some_and(|(at, _)| now < *at + WRITE_INTERVAL);
        self.metrics.record_lookup(is_recent);
        if is_recent || previous.is_none() && self.entries.len() >= CAPACITY {
            return false;
        }
        self.entries.insert(gateway, (now, true));
        self.metrics.set_len(self.entries.len());
        true
    }

    /// Forgets the failure of a gateway that has logged in.
    pub(super) fn remove(&mut self, gateway: u32) {
        self.entries.remove(&gateway);
    }

    /// Returns the gateways whose failures are unwritten, and forgets the old failures. It visits
    /// every entry, so only the background task calls it.
    pub(super) fn take_unwritten(&mut self, now: Instant) -> Vec<u32> {
        let mut gateways = Vec::new();
        self.entries.retain(|gateway, (at, is_unwritten)| {
            gateways.extend(std::mem::take(is_unwritten).then_some(*gateway));
            now < *at + WRITE_INTERVAL
        });
        self.metrics.set_len(self.entries.len());
        gateways
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_table_keeps_limiting_its_gateways() {
        let (mut logins, now) = (FailedLogins::default(), Instant::now());
        let gateways = 0..4 * CAPACITY as u32;
        assert_eq!(gateways.clone().filter(|it| logins.record(*it, now)).count(), CAPACITY);
        assert_eq!(logins.take_unwritten(now).len(), CAPACITY);
        assert!(!gateways.into_iter().any(|gateway| logins.record(gateway, now)));
        let later = now + WRITE_INTERVAL;
        assert!(logins.record(0, later));
        assert_eq!(logins.take_unwritten(later), [0]);
        assert!(logins.record(u32::MAX, later));
    }
}
