//! How clients leave a node that goes away: HTTP clients with their next answer, WebSockets one
//! after the other, so that their herd meets the other nodes at a bounded rate.

use std::{net::IpAddr, sync::Arc, time::Duration};

use heliograph_websocket::FastRng;
use parking_lot::{Mutex, RwLock};
use rustls_pki_types::CertificateDer;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::{
    sync::{CancellationToken, WaitForCancellationFutureOwned},
    task::{TaskTracker, task_tracker::TaskTrackerToken},
};

use crate::{ClientAddr, MemoryBudget, listener::readiness_probers::ReadinessProbers};

/// The pause between two WebSockets that are sent away, where there is time: 100 a second are
/// nothing to a node, and a few connections are gone at once.
const MAX_CLOSE_INTERVAL: Duration = Duration::from_millis(10);

/// How long a long poll waits that comes to a node which is leaving. A removal takes minutes, and clients ask again as soon
/// as they are answered, each time on a new connection.
const DRAINING_POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a request may wait for something to come: a long poll, or a stream of events.
#[derive(Debug)]
pub struct LongPoll {
    /// At most.
    pub wait: Duration,
    started_at: Instant,
    /// Falls when it is to be answered before that.
    cancelled: CancellationToken,
}

impl LongPoll {
    /// Waits until it is to be answered, with nothing, though its time is not over.
    pub async fn cancelled(&self) {
        self.cancelled.cancelled().await;
    }

    /// Waits until it has ended, or its time is over.
    pub async fn finished(&self) {
        let _ =
            timeout(self.wait.saturating_sub(self.started_at.elapsed()), self.cancelled()).await;
    }

    /// Whether [`Self::finished`] would not wait.
    pub fn is_finished(&self) -> bool {
        self.cancelled.is_cancelled() || self.started_at.elapsed() >= self.wait
    }
}

/// When the next WebSocket goes.
struct CloseSchedule {
    next: Instant,
    interval: Duration,
}

/// One going away; a node that stays after all begins anew with the next.
pub(crate) struct DrainRound {
    /// HTTP clients are to go.
    draining: CancellationToken,
    /// WebSockets are to go.
    closing: CancellationToken,
    /// None: all at once.
    schedule: Mutex<Option<CloseSchedule>>,
}

impl DrainRound {
    fn new(shutdown: &CancellationToken) -> Arc<Self> {
        let (draining, closing) = (shutdown.child_token(), shutdown.child_token());
        Arc::new(Self { draining, closing, schedule: Mutex::default() })
    }

    /// Falls when WebSockets are to go, each at its turn.
    pub(crate) fn closing(&self) -> WaitForCancellationFutureOwned {
        self.closing.clone().cancelled_owned()
    }

    /// The next turn, somewhere within its pause.
    pub(crate) fn next_close_time(&self, entropy: &mut FastRng) -> Instant {
        let now = Instant::now();
        let mut schedule = self.schedule.lock();
        let Some(schedule) = schedule.as_mut() else { return now };
        let slot_start = schedule.next.max(now);
        schedule.next = slot_start + schedule.interval;
        let micros = u64::try_from(schedule.interval.as_micros()).unwrap_or(u64::MAX);
        slot_start + Duration::from_micros(entropy.next_in_range(0, micros))
    }
}

/// A connection that a door serves by itself.
pub struct ConnectionContext {
    pub(crate) address: IpAddr,
    pub(crate) client_addr: ClientAddr,
    pub(crate) budget: MemoryBudget,
    pub(crate) round: Arc<DrainRound>,
    pub(crate) certificate: Option<CertificateDer<'static>>,
}

impl ConnectionContext {
    /// Where it comes from: the client's address, or the last proxy's before us.
    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// The same for limits.
    pub fn client_addr(&self) -> ClientAddr {
        self.client_addr
    }

    /// What the connection may hold.
    pub fn budget(&self) -> &MemoryBudget {
        &self.budget
    }

    /// The certificate that it has shown to have the key of, where it was asked for one and has one.
    pub fn certificate(&self) -> Option<&CertificateDer<'static>> {
        self.certificate.as_ref()
    }

    /// Waits until the connection has to go, because its node does: some have longer than others.
    pub fn drain_requested(&self) -> impl Future<Output = ()> + Send + use<> {
        let round = Arc::clone(&self.round);
        async move {
            round.closing.cancelled().await;
            let close_at = round.next_close_time(&mut FastRng::from_os_rng());
            // In a box: idle connections keep no room for it.
            Box::pin(tokio::time::sleep_until(close_at)).await;
        }
    }
}

/// Who is there and who has to go. Shared by all connections of a server.
pub struct DrainController {
    shutdown: CancellationToken,
    current: RwLock<Arc<DrainRound>>,
    /// Who should know first.
    pub(crate) probers: ReadinessProbers,
    connections: TaskTracker,
}

impl DrainController {
    /// Once `stop` falls everybody leaves at once.
    pub(crate) fn new(shutdown: CancellationToken) -> Arc<Self> {
        let current = RwLock::new(DrainRound::new(&shutdown));
        Arc::new(Self {
            shutdown,
            current,
            probers: ReadinessProbers::default(),
            connections: TaskTracker::new(),
        })
    }

    pub(crate) fn current(&self) -> Arc<DrainRound> {
        Arc::clone(&self.current.read())
    }

    /// Counts a WebSocket for as long as the token lives.
    pub(crate) fn track_connection(&self) -> TaskTrackerToken {
        self.connections.token()
    }

    /// Whether HTTP clients are to go.
    pub fn is_draining(&self) -> bool {
        self.current.read().draining.is_cancelled()
    }

    /// For a request that would `wait` so long: until HTTP clients are to go, and who comes after that for a moment.
    pub fn long_poll(&self, wait: Duration) -> LongPoll {
        let draining = self.current.read().draining.clone();
        let (wait, cancelled) = match draining.is_cancelled() {
            true => (wait.min(DRAINING_POLL_TIMEOUT), self.shutdown()),
            false => (wait, draining),
        };
        LongPoll { wait, started_at: Instant::now(), cancelled }
    }

    /// Falls when the server stops.
    pub(crate) fn shutdown(&self) -> CancellationToken {
        self.shutdown.clone()
    }

    /// Whether the server stops.
    pub fn is_shutting_down(&self) -> bool {
        self.shutdown.is_cancelled()
    }

    /// Sends HTTP clients away.
    pub(crate) fn start(&self) {
        self.current.read().draining.cancel();
    }

    /// Sends WebSockets away, the last one after `over`; answers once all are gone, or `patience`
    /// after that.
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
            tracing::warn!(left = self.connections.len(), "WebSockets that do not go in time");
        }
    }

    /// The node stays after all: connections to come are kept.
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
            let mut entropy = FastRng::from_os_rng();
            let draining = async {
                round.closing().await;
                let mut latest = start;
                let interval = MAX_CLOSE_INTERVAL.min(window / count);
                for (index, socket) in (0..count).zip(sockets) {
                    let close_at = round.next_close_time(&mut entropy);
                    assert!(close_at >= start + interval * index, "not before its turn");
                    assert!(close_at <= start + interval * (index + 1), "not after it");
                    latest = latest.max(close_at);
                    drop(socket);
                }
                latest
            };
            let (last, ()) = tokio::join!(draining, drain.close_connections(window, SECOND));
            assert!(last <= start + Duration::from_millis(max_ms));
            assert_eq!(Instant::now(), start, "over as soon as all are gone");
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
        assert_eq!(round.next_close_time(&mut FastRng::from_os_rng()), Instant::now());
    }
}
