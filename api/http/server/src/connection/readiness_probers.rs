//! Tracks proxies and other callers that probe `/readyz` regularly.
//!
//! They keep routing clients to the node until they see that it is not ready, so a shutdown waits
//! for their next probe. Their TLS handshakes also have a queue of their own.

use std::{collections::HashMap, net::IpAddr, time::Duration};

use heliograph_cache::TableMetrics;
use parking_lot::Mutex;
use smart_default::SmartDefault;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout_at},
};

/// Maximum number of tracked probers, enough for several proxies and an orchestrator.
const MAX_PROBERS: usize = 64;
/// Maximum time by which a regular `/readyz` probe may be late. After this time, the node assumes
/// that the caller has stopped probing.
const PROBE_TOLERANCE: Duration = Duration::from_millis(250);
/// Extra wait after the proxies have seen that the node is not ready. It lets them stop routing to
/// the node, and lets the requests that they already forwarded arrive.
const SETTLE_DELAY: Duration = Duration::from_millis(250);

/// Time for which an address counts as a prober after its last probe. Load balancers commonly probe
/// every 1 to 30 s.
const PROBER_TTL: Duration = Duration::from_secs(60);

/// Identifies a caller of the readiness probe `/readyz` by its IP address and user agent.
pub(crate) type ProberId = (IpAddr, String);

struct ProbeHistory {
    last_probe: Instant,
    interval: Option<Duration>,
    saw_not_ready: bool,
}

impl ProbeHistory {
    /// Returns the time at which this caller is expected to probe `/readyz` again, or `None` if the
    /// caller does not probe regularly.
    fn next_probe(&self, now: Instant) -> Option<Instant> {
        let next_probe = self.last_probe + self.interval?;
        (now < next_probe + PROBE_TOLERANCE).then_some(next_probe)
    }
}

/// Tracks the proxies and other callers that probe `/readyz`: when each one last probed, at what
/// interval, and whether it saw the node as ready.
#[derive(SmartDefault)]
pub(crate) struct ReadinessProbers {
    probers: Mutex<HashMap<ProberId, ProbeHistory>>,
    probed: Notify,
    #[default(TableMetrics::new("readiness_probers", MAX_PROBERS))]
    metrics: TableMetrics,
}

impl ReadinessProbers {
    /// Records a readiness probe and its result.
    pub(crate) fn record_probe(&self, prober: ProberId, is_ready: bool) {
        let now = Instant::now();
        let mut probers = self.probers.lock();
        let is_tracked = probers.contains_key(&prober);
        self.metrics.record_lookup(is_tracked);
        if probers.len() >= MAX_PROBERS && !is_tracked {
            probers.retain(|_, history| history.next_probe(now).is_some());
            if probers.len() >= MAX_PROBERS {
                return;
            }
        }
        let history = probers.entry(prober).or_insert(ProbeHistory {
            last_probe: now,
            interval: None,
            saw_not_ready: false,
        });
        if history.last_probe < now {
            history.interval = Some(now - history.last_probe);
        }
        (history.last_probe, history.saw_not_ready) = (now, !is_ready);
        self.metrics.set_len(probers.len());
        drop(probers);
        self.probed.notify_waiters();
    }

    /// Returns `true` if `address` has probed `/readyz` at least twice, and recently.
    pub(crate) fn is_known(&self, address: IpAddr) -> bool {
        self.probers.lock().iter().any(|((prober, _), history)| {
            *prober == address
                && history.interval.is_some()
                && history.last_probe.elapsed() < PROBER_TTL
        })
    }

    /// Waits until every caller that regularly probes `/readyz` has seen that the node is not
    /// ready. Ignores callers whose next probe is expected after `timeout`.
    pub(crate) async fn wait_until_notified(&self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        let mut has_waited = false;
        loop {
            let probed = self.probed.notified();
            tokio::pin!(probed);
            probed.as_mut().enable();
            let Some(next_probe) = self.last_pending_probe(deadline) else { break };
            has_waited = true;
            // Wait for the next readiness probe. If the probe does not arrive on time, the next
            // loop iteration stops waiting for that caller.
            let _ = timeout_at((next_probe + PROBE_TOLERANCE).min(deadline), probed).await;
        }
        if has_waited {
            sleep(SETTLE_DELAY).await;
        }
    }

    /// Returns the expected time of the last `/readyz` probe that a shutdown must wait for.
    ///
    /// A shutdown waits for a caller only if two conditions hold: the caller still sees the node as
    /// ready, and its next probe is expected before `deadline`.
    fn last_pending_probe(&self, deadline: Instant) -> Option<Instant> {
        let now = Instant::now();
        let probers = self.probers.lock();
        let pending = probers.values().filter(|history| !history.saw_not_ready);
        pending
            .filter_map(|history| history.next_probe(now))
            .filter(|next_probe| now < deadline && *next_probe < deadline)
            .max()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn address_is_known_from_second_probe_until_it_stops_probing() {
        let (probers, address) = (ReadinessProbers::default(), IpAddr::from([10, 0, 0, 1]));
        for expected in [false, true] {
            probers.record_probe((address, "proxy".to_owned()), true);
            sleep(Duration::from_secs(1)).await;
            assert_eq!(probers.is_known(address), expected);
        }
        assert!(!probers.is_known(IpAddr::from([10, 0, 0, 2])));
        sleep(PROBER_TTL).await;
        assert!(!probers.is_known(address));
    }

    const SECOND: Duration = Duration::from_secs(1);

    fn prober(name: &str) -> ProberId {
        ([127, 0, 0, 1].into(), name.to_owned())
    }

    /// Records `count` readiness probes from the caller `name`, one per second.
    async fn probe(
        probers: Arc<ReadinessProbers>,
        name: &'static str,
        count: usize,
        is_ready: bool,
    ) {
        for _ in 0..count {
            probers.record_probe(prober(name), is_ready);
            sleep(SECOND).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waits_until_regular_probers_see_not_ready() {
        let probers = Arc::new(ReadinessProbers::default());
        tokio::join!(
            probe(Arc::clone(&probers), "caddy", 3, true),
            probe(Arc::clone(&probers), "kubelet", 3, true)
        );
        let start = Instant::now();
        let probing = async {
            sleep(SECOND / 10).await;
            tokio::join!(
                probe(Arc::clone(&probers), "caddy", 1, false),
                probe(Arc::clone(&probers), "kubelet", 1, false)
            )
        };
        let ((), _) = tokio::join!(probers.wait_until_notified(5 * SECOND), probing);
        assert!(start.elapsed() <= 2 * SECOND, "{:?}", start.elapsed());
        let start = Instant::now();
        probers.wait_until_notified(5 * SECOND).await;
        assert_eq!(
            start.elapsed(),
            Duration::ZERO,
            "the shutdown should not wait for callers that already saw the node as not ready"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn does_not_wait_for_stopped_or_infrequent_probers() {
        let probers = Arc::new(ReadinessProbers::default());
        let start = Instant::now();
        probers.wait_until_notified(5 * SECOND).await;
        probers.record_probe(prober("curl"), true);
        probers.wait_until_notified(5 * SECOND).await;
        assert_eq!(start.elapsed(), Duration::ZERO);
        probe(Arc::clone(&probers), "caddy", 3, true).await;
        let start = Instant::now();
        probers.wait_until_notified(5 * SECOND).await;
        assert!(
            start.elapsed() < SECOND,
            "a caller that stopped probing /readyz should not delay the shutdown"
        );
        probers.record_probe(prober("slow"), true);
        sleep(30 * SECOND).await;
        probers.record_probe(prober("slow"), true);
        let start = Instant::now();
        probers.wait_until_notified(5 * SECOND).await;
        assert_eq!(
            start.elapsed(),
            Duration::ZERO,
            "a probe due after the timeout should not be awaited"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn flood_of_callers_does_not_displace_regular_prober() {
        let probers = Arc::new(ReadinessProbers::default());
        probe(Arc::clone(&probers), "caddy", 2, true).await;
        for caller in 0..10 * MAX_PROBERS {
            probers.record_probe(([10, 0, 0, 1].into(), caller.to_string()), true);
            assert!(probers.probers.lock().len() <= MAX_PROBERS);
        }
        assert!(probers.is_known(prober("caddy").0));
    }
}
