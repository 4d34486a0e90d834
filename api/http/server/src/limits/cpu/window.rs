//! Adapts the amount of unfinished work to the cluster's latency.
//!
//! The cluster serves calls in order of arrival, so each unfinished call delays all later ones. The
//! window shrinks while most calls are slow, and otherwise grows. As in TCP Vegas, a
//! call is slow compared with the latency of an almost idle cluster, which depends on distances.

use std::time::Duration;

use smart_default::SmartDefault;
use tokio::time::Instant;

/// Maximum size of a window, in calls. Half of it allows 200,000 calls per second at a latency of
/// 5 ms, and all of it is 25% of what a node's router accepts.
pub(super) const MAX_SIZE: usize = 2048;
/// Minimum size of a window. This many calls still fill a Raft entry for each shard of a node.
pub(super) const MIN_SIZE: usize = 64;
/// Size of a window that is not in use. It bounds the backlog at the start of a flood.
pub(super) const IDLE_SIZE: usize = 256;
/// Time between two changes of the size. The window can grow to its maximum within 1 second.
const INTERVAL: Duration = Duration::from_millis(50);
/// Queueing delay that is tolerated beyond 150% of the base latency.
const TOLERATED_DELAY: Duration = Duration::from_millis(50);
/// Maximum base latency, which is enough for a commit between any two regions.
const MAX_BASE_LATENCY: Duration = Duration::from_millis(400);

#[derive(SmartDefault)]
pub(super) struct Window {
    #[default(IDLE_SIZE)]
    pub(super) size: usize,
    base_latency: Duration,
    /// The time since which the window has been almost empty.
    drained_since: Option<Instant>,
    interval: Interval,
}

/// The calls that have finished since the last change of the size.
#[derive(Default)]
struct Interval {
    start: Option<Instant>,
    calls: u32,
    slow_calls: u32,
    total_latency: Duration,
    most_unfinished: usize,
}

impl Window {
    /// Returns the latency above which a call is slow.
    pub(super) fn tolerated_latency(&self) -> Duration {
        TOLERATED_DELAY + self.base_latency * 3 / 2
    }

    /// Records the latency of a call. `unfinished` is the weight of the window's other calls.
    pub(super) fn record(&mut self, latency: Duration, unfinished: usize, now: Instant) {
        let is_slow = latency > self.tolerated_latency();
        let interval = &mut self.interval;
        interval.calls += 1;
        interval.slow_calls += u32::from(is_slow);
        interval.total_latency += latency;
        interval.most_unfinished = interval.most_unfinished.max(unfinished);
        if now < *interval.start.get_or_insert(now) + INTERVAL {
            return;
        }
        let Interval { calls, slow_calls, total_latency, most_unfinished: used, .. } =
            std::mem::take(interval);
        let mean = total_latency / calls;
        self.drained_since = (used <= MIN_SIZE).then(|| self.drained_since.unwrap_or(now));
        self.base_latency = match self.drained_since {
            // Older or slower calls have waited for a backlog or an election.
            Some(since) if mean <= MAX_BASE_LATENCY && since + 2 * mean <= now => mean,
            // The estimate halves in 9 s, so a full window drains and measures it again.
            _ => self.base_latency - self.base_latency / 256,
        };
        // A minority of slow calls, as during the loss of a node, does not indicate overload.
        self.size = match slow_calls > calls / 2 {
            true => self.size.min(used) / 2,
            false => (self.size + self.size / 4).min(IDLE_SIZE.max(4 * used)),
        }
        .clamp(MIN_SIZE, MAX_SIZE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keeps a window full for 60 s, and returns its mean size.
    fn saturate(latency_ms: impl Fn(usize, u64) -> usize) -> usize {
        let (mut window, start, mut total) = (Window::default(), Instant::now(), 0);
        for call in 0..6_000 {
            let latency = Duration::from_millis(latency_ms(window.size, call) as u64);
            window.record(latency, window.size, start + Duration::from_millis(10 * call));
            total += window.size;
        }
        total / 6_000
    }

    #[test]
    fn window_shrinks_only_if_its_calls_cause_the_latency() {
        assert!(saturate(|size, _| size / 2) < IDLE_SIZE, "overload");
        assert!(saturate(|_, _| 300) > MAX_SIZE * 3 / 4, "distant regions");
        let lost_node = |_, call| if call % 3 == 0 { 900 } else { 2 };
        assert!(saturate(lost_node) > MAX_SIZE * 3 / 4, "lost node");
    }
}
