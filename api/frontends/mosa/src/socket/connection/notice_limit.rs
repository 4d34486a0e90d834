//! Rate limit for the `unavailable` frames of one connection.

use std::{
    collections::{HashSet, VecDeque},
    time::Duration,
};

use heliograph_cache::TableMetrics;
use heliograph_cluster_api::model::DeviceId;
use tokio::time::Instant;

/// Minimum interval between `unavailable` frames about the same recipient.
const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of `unavailable` frames per connection within [`INTERVAL`].
const CAPACITY: usize = 256;

/// The attached device that sent a frame, if any, and the frame's recipient.
pub(super) type Pair = (Option<DeviceId>, DeviceId);

/// Remembers the pairs that got a notice within [`INTERVAL`]. A full table allows no notice.
pub(super) struct NoticeLimiter {
    pairs: HashSet<Pair>,
    /// The entries of `pairs` with their times, oldest first.
    order: VecDeque<(Instant, Pair)>,
    metrics: TableMetrics,
}

impl Default for NoticeLimiter {
    fn default() -> Self {
        let metrics = TableMetrics::new("unavailable_notices", CAPACITY);
        Self { pairs: HashSet::new(), order: VecDeque::new(), metrics }
    }
}

impl NoticeLimiter {
    /// Returns `true` if the sender may be told again that the recipient is unavailable.
    pub(super) fn try_acquire(&mut self, pair: &Pair, now: Instant) -> bool {
        while let Some((sent_at, oldest)) = self.order.front()
            && now >= *sent_at + INTERVAL
        {
            self.pairs.remove(oldest);
            self.order.pop_front();
        }
        let is_recent = self.pairs.contains(pair);
        let is_allowed = !is_recent && self.pairs.len() < CAPACITY;
        if is_allowed {
            self.pairs.insert(pair.clone());
            self.order.push_back((now, pair.clone()));
        }
        self.metrics.record_lookup(is_recent);
        self.metrics.set_len(self.pairs.len());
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
