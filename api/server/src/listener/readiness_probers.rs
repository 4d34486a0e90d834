//! Those who ask again and again whether the node is ready, such as proxies: before the node goes away they are to
//! have heard that it does. Until then they bring it clients.

use std::{collections::HashMap, net::IpAddr, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout_at},
};

/// Who is remembered at most: a few proxies, an orchestrator.
const MAX_PROBERS: usize = 64;
/// Who is later than it used to be by more than this has stopped to ask.
const PROBE_TOLERANCE: Duration = Duration::from_millis(250);
/// Until whoever was told acts on it, and what it had sent before has come.
const SETTLE_DELAY: Duration = Duration::from_millis(250);

/// Who asks: an address, and the name that it gives itself.
pub(crate) type ProberId = (IpAddr, String);

struct ProbeHistory {
    last_probe: Instant,
    interval: Option<Duration>,
    saw_not_ready: bool,
}

impl ProbeHistory {
    /// When it asks next, if it still does.
    fn next_probe(&self, now: Instant) -> Option<Instant> {
        let next_probe = self.last_probe + self.interval?;
        (now < next_probe + PROBE_TOLERANCE).then_some(next_probe)
    }
}

/// See the module.
#[derive(Default)]
pub(crate) struct ReadinessProbers {
    probers: Mutex<HashMap<ProberId, ProbeHistory>>,
    probed: Notify,
}

impl ReadinessProbers {
    /// Somebody asked, and was told whether the node is ready.
    pub(crate) fn record_probe(&self, prober: ProberId, is_ready: bool) {
        let now = Instant::now();
        let mut probers = self.probers.lock();
        if probers.len() >= MAX_PROBERS && !probers.contains_key(&prober) {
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
        drop(probers);
        self.probed.notify_waiters();
    }

    /// Waits until all who ask regularly have heard that the node is not ready, as far as they ask before
    /// `patience` ends.
    pub(crate) async fn wait_until_notified(&self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        let mut has_waited = false;
        loop {
            let probed = self.probed.notified();
            tokio::pin!(probed);
            probed.as_mut().enable();
            let Some(next_probe) = self.last_pending_probe(deadline) else { break };
            has_waited = true;
            // Whoever does not come in its time has stopped to ask.
            let _ = timeout_at((next_probe + PROBE_TOLERANCE).min(deadline), probed).await;
        }
        if has_waited {
            sleep(SETTLE_DELAY).await;
        }
    }

    /// When the last one asks who does not know it yet, and does before `end`.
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

    const SECOND: Duration = Duration::from_secs(1);

    fn prober(name: &str) -> ProberId {
        ([127, 0, 0, 1].into(), name.to_owned())
    }

    /// Asks `count` times, each second.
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
        assert_eq!(start.elapsed(), Duration::ZERO, "they know");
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
        assert!(start.elapsed() < SECOND, "it is late already");
        probers.record_probe(prober("slow"), true);
        sleep(30 * SECOND).await;
        probers.record_probe(prober("slow"), true);
        let start = Instant::now();
        probers.wait_until_notified(5 * SECOND).await;
        assert_eq!(start.elapsed(), Duration::ZERO, "it comes when we are gone");
    }
}
