//! Graceful draining of client connections.
//!
//! HTTP connections close after their next response. WebSockets close one at a time, so that
//! clients reconnect to other nodes at a bounded rate.

use std::{net::IpAddr, sync::Arc, time::Duration};

use heliograph_tasks::Supervisor;
use parking_lot::{Mutex, RwLock};
use rustls_pki_types::CertificateDer;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::{
    sync::{CancellationToken, WaitForCancellationFutureOwned},
    task::{TaskTracker, task_tracker::TaskTrackerToken},
};

use crate::{
    ClientAddr, MemoryBudget, connection::readiness_probers::ReadinessProbers,
    limits::cpu::task::inherit_in_job,
};

/// Maximum interval between closing two WebSockets. Other nodes easily absorb 100 reconnects per
/// second, and a small drain still finishes quickly.
const MAX_CLOSE_INTERVAL: Duration = Duration::from_millis(10);

/// Timeout for long polls that start while the node is draining.
///
/// Clients send a new long poll as soon as one returns, and removing a node takes minutes. With a
/// timeout of zero, clients would poll in a tight loop for all that time.
const DRAINING_POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// The time limit of a long poll or event stream. A drain ends the wait early.
#[derive(Debug)]
pub struct LongPoll {
    /// Maximum time that the long poll waits before it responds.
    pub wait: Duration,
    started_at: Instant,
    /// Canceled when a drain or shutdown requires the long poll to respond before its timeout.
    cancelled: CancellationToken,
}

impl LongPoll {
    /// Waits until a drain or shutdown requires the poll to return early.
    pub async fn cancelled(&self) {
        self.cancelled.cancelled().await;
    }

    /// Waits until the long poll times out, or until a drain or shutdown ends it early.
    pub async fn finished(&self) {
        let _ =
            timeout(self.wait.saturating_sub(self.started_at.elapsed()), self.cancelled()).await;
    }

    /// Returns `true` if the poll has been canceled or has timed out.
    pub fn is_finished(&self) -> bool {
        self.cancelled.is_cancelled() || self.started_at.elapsed() >= self.wait
    }
}

/// Schedule that spreads WebSocket closes over time.
struct CloseSchedule {
    next: Instant,
    interval: Duration,
}

/// The cancellation tokens and the WebSocket closing schedule for one drain of the node's client
/// connections. If a drain is canceled, a new `DrainRound` is created for the next drain.
pub(crate) struct DrainRound {
    /// Canceled when HTTP connections must close.
    draining: CancellationToken,
    /// Canceled when WebSockets must close.
    closing: CancellationToken,
    /// Schedule that spreads the closing of WebSockets over time during a drain. If `None`, all
    /// WebSockets close immediately.
    schedule: Mutex<Option<CloseSchedule>>,
}

impl DrainRound {
    fn new(shutdown: &CancellationToken) -> Arc<Self> {
        let (draining, closing) = (shutdown.child_token(), shutdown.child_token());
        Arc::new(Self { draining, closing, schedule: Mutex::default() })
    }

    /// Returns a future that completes when WebSockets must start closing.
    pub(crate) fn closing(&self) -> WaitForCancellationFutureOwned {
        self.closing.clone().cancelled_owned()
    }

    /// Returns the time at which the calling WebSocket should close during a drain. Each call takes
    /// the next interval of the schedule and picks a random time within it.
    pub(crate) fn next_close_time(&self) -> Instant {
        let now = Instant::now();
        let mut schedule = self.schedule.lock();
        let Some(schedule) = schedule.as_mut() else { return now };
        let slot_start = schedule.next.max(now);
        schedule.next = slot_start + schedule.interval;
        slot_start + schedule.interval.mul_f64(rand::random())
    }
}

/// Context of a connection that a frontend serves directly.
pub struct ConnectionContext {
    pub(crate) address: IpAddr,
    pub(crate) client_addr: ClientAddr,
    pub(crate) budget: MemoryBudget,
    pub(crate) round: Arc<DrainRound>,
    pub(crate) certificate: Option<CertificateDer<'static>>,
}

impl ConnectionContext {
    /// Returns the IP address of the direct peer, which is the client or the nearest proxy.
    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// Returns the peer's address for rate and connection limits.
    pub fn client_addr(&self) -> ClientAddr {
        self.client_addr
    }

    /// Returns the connection's memory budget.
    pub fn budget(&self) -> &MemoryBudget {
        &self.budget
    }

    /// Returns the client's TLS certificate, if the listener requested one and the client presented
    /// it.
    pub fn certificate(&self) -> Option<&CertificateDer<'static>> {
        self.certificate.as_ref()
    }

    /// Returns a future that completes when the connection must close for a drain. Connections get
    /// different times to spread out reconnects.
    pub fn drain_requested(&self) -> impl Future<Output = ()> + Send + use<> {
        let round = Arc::clone(&self.round);
        async move {
            round.closing.cancelled().await;
            let close_at = round.next_close_time();
            // The timer is boxed so that idle connections do not pay for its size.
            Box::pin(tokio::time::sleep_until(close_at)).await;
        }
    }
}

/// Tracks long-lived connections and coordinates draining across all listeners.
pub struct DrainController {
    shutdown: CancellationToken,
    current: RwLock<Arc<DrainRound>>,
    /// Proxies and other callers that regularly probe `/readyz`. They should see that the node is
    /// not ready before the node stops.
    pub(crate) probers: ReadinessProbers,
    connections: TaskTracker,
    /// The accept loops and the frontends' background tasks, which end at shutdown.
    pub(crate) tasks: Supervisor,
}

impl DrainController {
    /// Creates a controller. Canceling `shutdown` closes all connections immediately.
    pub(crate) fn new(shutdown: CancellationToken) -> Arc<Self> {
        let current = RwLock::new(DrainRound::new(&shutdown));
        Arc::new(Self {
            tasks: Supervisor::with_job_wrapper(shutdown.clone(), inherit_in_job),
            shutdown,
            current,
            probers: ReadinessProbers::default(),
            connections: TaskTracker::new(),
        })
    }

    pub(crate) fn current(&self) -> Arc<DrainRound> {
        Arc::clone(&self.current.read())
    }

    /// Tracks a long-lived connection until the returned token is dropped.
    pub(crate) fn track_connection(&self) -> TaskTrackerToken {
        self.connections.token()
    }

    /// Returns `true` if the node is draining, which means that HTTP connections close after their
    /// next response.
    pub fn is_draining(&self) -> bool {
        self.current.read().draining.is_cancelled()
    }

    /// Starts a long poll that lasts for `wait` or until a drain begins. During a drain, the wait
    /// is limited to 1 second.
    pub fn long_poll(&self, wait: Duration) -> LongPoll {
        let draining = self.current.read().draining.clone();
        let (wait, cancelled) = match draining.is_cancelled() {
            true => (wait.min(DRAINING_POLL_TIMEOUT), self.shutdown()),
            false => (wait, draining),
        };
        LongPoll { wait, started_at: Instant::now(), cancelled }
    }

    /// Returns the token that is canceled when the server shuts down.
    pub(crate) fn shutdown(&self) -> CancellationToken {
        self.shutdown.clone()
    }

    /// Returns `true` if the server is shutting down.
    pub fn is_shutting_down(&self) -> bool {
        self.shutdown.is_cancelled()
    }

    /// Starts draining HTTP connections.
    pub(crate) fn start(&self) {
        self.current.read().draining.cancel();
    }

    /// Closes WebSockets gradually over `window`. Returns when all are closed, or `grace_period`
    /// after the last scheduled close.
    pub(crate) async fn close_connections(&self, window: Duration, grace_period: Duration) {
        let now = Instant::now();
        let current = self.current();
        let count = u32::try_from(self.connections.len()).unwrap_or(u32::MAX).max(1);
        let interval = MAX_CLOSE_INTERVAL.min(window / count);
        current.schedule.lock().get_or_insert(CloseSchedule { next: now, interval });
        current.closing.cancel();
        self.connections.close();
        let deadline = now + interval * count + grace_period;
        if timeout_at(deadline, self.connections.wait()).await.is_err() {
            tracing::warn!(
                left = self.connections.len(),
                "WebSockets did not close within the drain timeout"
            );
        }
    }

    /// Stops draining the node, so that new client connections are no longer asked to close.
    pub(crate) fn cancel(&self) {
        *self.current.write() = DrainRound::new(&self.shutdown);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn closes_are_spread_over_window_with_capped_interval() {
        for (count, window, max_ms) in
            [(100_u32, SECOND, 1000), (1000, SECOND, 1000), (5, SECOND, 50)]
        {
            let drain = DrainController::new(CancellationToken::new());
            let (round, start) = (drain.current(), Instant::now());
            let sockets: Vec<_> = (0..count).map(|_| drain.track_connection()).collect();
            let draining = async {
                round.closing().await;
                let mut latest = start;
                let interval = MAX_CLOSE_INTERVAL.min(window / count);
                for (index, socket) in (0..count).zip(sockets) {
                    let close_at = round.next_close_time();
                    assert!(
                        close_at >= start + interval * index,
                        "the close time should not be before its slot"
                    );
                    assert!(
                        close_at <= start + interval * (index + 1),
                        "the WebSocket should close before the end of its scheduled interval"
                    );
                    latest = latest.max(close_at);
                    drop(socket);
                }
                latest
            };
            let (last, ()) = tokio::join!(draining, drain.close_connections(window, SECOND));
            assert!(last <= start + Duration::from_millis(max_ms));
            assert_eq!(
                Instant::now(),
                start,
                "the drain should finish as soon as all connections are closed"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn drain_stops_waiting_after_grace_period() {
        let drain = DrainController::new(CancellationToken::new());
        let (socket, start) = (drain.track_connection(), Instant::now());
        drain.close_connections(SECOND, SECOND).await;
        assert_eq!(start.elapsed(), SECOND + MAX_CLOSE_INTERVAL);
        drop(socket);
    }

    #[tokio::test(start_paused = true)]
    async fn cancel_resets_drain_and_shutdown_closes_immediately() {
        let shutdown = CancellationToken::new();
        let drain = DrainController::new(shutdown.clone());
        drain.start();
        assert!(drain.is_draining());
        drain.cancel();
        assert!(!drain.is_draining());
        let round = drain.current();
        shutdown.cancel();
        round.closing().await;
        assert!(drain.is_draining());
        assert_eq!(round.next_close_time(), Instant::now());
    }
}
