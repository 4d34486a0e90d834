//! Rate limit for the `unavailable` frames of one connection.

use std::{
    collections::VecDeque,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    time::Duration,
};

use heliograph_cache::TableMetrics;
use heliograph_cluster_api::model::DeviceId;
use smart_default::SmartDefault;
use tokio::time::Instant;

/// Minimum interval between `unavailable` frames about the same recipient.
const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of `unavailable` frames per connection within [`INTERVAL`]. It uses 1.5 KiB.
const CAPACITY: usize = 64;

/// The attached device that sent a frame, if any, and the frame's recipient.
pub(super) type Pair = (Option<DeviceId>, DeviceId);

/// Remembers the pairs that got a notice within [`INTERVAL`]. A full table allows no notice.
#[derive(SmartDefault)]
pub(super) struct NoticeLimiter {
    /// The time of each notice and the hash of its pair.
    sent: VecDeque<(Instant, u64)>,
    #[default(TableMetrics::new("unavailable_notices", CAPACITY))]
    metrics: TableMetrics,
}

impl NoticeLimiter {
    /// Returns `true` if the sender may be told again that the recipient is unavailable.
    pub(super) fn try_acquire(&mut self, pair: &Pair, now: Instant) -> bool {
        self.sent.retain(|(sent_at, _)| now < *sent_at + INTERVAL);
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(pair);
        let is_recent = self.sent.iter().any(|(_, other)| *other == hash);
        let is_allowed = !is_recent && self.sent.len() < CAPACITY;
        if is_allowed {
            self.sent.push_back((now, hash));
        }
        self.metrics.record_lookup(is_recent);
        self.metrics.set_len(self.sent.len());
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_table_keeps_limiting_until_interval_ends() {
        let (mut limiter, now) = (NoticeLimiter::default(), Instant::now());
        let mut allowed_at = |now| {
            let pairs =
                (0..4 * CAPACITY).map(|it| (None, DeviceId::new(&format!("d{it}")).unwrap()));
            pairs.filter(|pair| limiter.try_acquire(pair, now)).count()
        };
        let times = [now, now + INTERVAL / 2, now + INTERVAL];
        assert_eq!(times.map(&mut allowed_at), [CAPACITY, 0, CAPACITY]);
    }
}
