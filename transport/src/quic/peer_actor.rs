//! The task (actor) that manages the connections to one peer, and the tasks that open those
//! connections.
//!
//! Only the actor ([`run`]) adds and removes connections and emits peer events, so the events have
//! a defined order.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use quinn::Connection;
use tokio::{
    sync::mpsc,
    time::{Duration, sleep, timeout},
};

use super::{
    Shared,
    handshake::{self, HandshakeError},
    hello::LinkKind,
    link::{Established, Link, TripwireSource, reader::InboundContext},
    peer::{Peer, PeerCommand},
};
use crate::{
    backoff::Backoff,
    close_code::{CloseCode, is_handshake_rejection},
    network::{Handler, PeerEvent},
    tripwire::{self, Tripwire, TripwireEnd},
};

/// Time to keep watching the tripwire (the TCP connection for crash detection) after the peer
/// closed the QUIC connection. A peer that is shutting down may take 1 s to exit.
const TRIPWIRE_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Runs the task that manages the connections to `peer`. It processes `commands` until the peer is
/// removed.
pub(super) async fn run(
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    mut commands: mpsc::Receiver<PeerCommand>,
    handler: Arc<dyn Handler>,
) {
    let mut actor =
        PeerActor { shared: Arc::clone(&shared), peer: Arc::clone(&peer), handler, control_id: 0 };
    loop {
        // Check first whether the peer was removed, because any remaining commands can then be
        // ignored.
        let command = tokio::select! {
            biased;
            () = peer.removed.cancelled() => break,
            command = commands.recv() => command,
        };
        match command {
            Some(PeerCommand::LinkUp(established)) => actor.on_link_up(established),
            Some(PeerCommand::LinkDown(link)) => actor.on_link_down(&link),
            Some(PeerCommand::TripwireBroken(id)) => actor.on_tripwire_broken(id),
            None => break,
        }
    }
    let code = match shared.shutdown.is_cancelled() {
        true => CloseCode::Shutdown,
        false => CloseCode::NotAPeer,
    };
    actor.close_link(LinkKind::Bulk, code);
    if actor.close_link(LinkKind::Control, code) && code == CloseCode::NotAPeer {
        actor.handler.on_peer_event(PeerEvent::Disconnected(peer.node));
    }
}

struct PeerActor {
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    handler: Arc<dyn Handler>,
    /// The id of the newest main (control) connection to the peer.
    control_id: u64,
}

impl PeerActor {
    fn on_link_up(&mut self, established: Established) {
        static LINK_IDS: AtomicU64 = AtomicU64::new(1);
        let Established { connection, kind, streams, info, tripwire_source, claim } = established;
        let shared = &self.shared;
        let link = Arc::new(Link::new(
            LINK_IDS.fetch_add(1, Ordering::Relaxed),
            self.peer.node,
            kind,
            connection,
            info,
            &shared.limits,
            Arc::clone(&shared.metrics),
        ));
        let replaced = self.close_link(kind, CloseCode::Replaced);
        *self.peer.slot(kind).write() = Some(Arc::clone(&link));
        tracing::info!(
            peer = self.peer.node.0,
            connection = kind.name(),
            protocol = link.info.protocol,
            build = &*link.info.capabilities.build,
            "connected to peer"
        );
        match kind {
            LinkKind::Control => {
                self.control_id = link.id;
                shared.metrics.control_connects.increment(1);
                shared.metrics.connected_peers.increment(1.0);
                if replaced {
                    self.handler.on_peer_event(PeerEvent::Disconnected(self.peer.node));
                }
                self.handler.on_peer_event(PeerEvent::Connected(self.peer.node));
            }
            LinkKind::Bulk => shared.metrics.bulk_connects.increment(1),
        }
        let service = InboundContext {
            handler: Arc::clone(&self.handler),
            call_permits: Arc::clone(&self.peer.call_permits),
            tasks: shared.tasks.clone(),
        };
        let (peer, task_link) = (Arc::clone(&self.peer), Arc::clone(&link));
        shared.peer_tasks.spawn_critical("peer-link", async move {
            task_link.run(streams, service).await;
            drop(claim);
            peer.send(PeerCommand::LinkDown(task_link)).await;
        });
        if let Some(tripwire_source) = tripwire_source {
            let (shared, peer) = (Arc::clone(&self.shared), Arc::clone(&self.peer));
            let monitor = monitor_tripwire(shared, peer, link, tripwire_source);
            self.shared.peer_tasks.spawn_critical("tripwire-monitor", monitor);
        }
    }

    fn on_link_down(&mut self, link: &Arc<Link>) {
        let is_current =
            self.peer.slot(link.kind).read().as_ref().is_some_and(|current| current.id == link.id);
        if is_current
            && self.close_link(link.kind, CloseCode::Internal)
            && link.kind == LinkKind::Control
        {
            self.handler.on_peer_event(PeerEvent::Disconnected(self.peer.node));
        }
    }

    fn on_tripwire_broken(&mut self, id: u64) {
        // Ignore a process exit that was reported for an old connection. The current connection
        // belongs to a newer process of the peer.
        if id != self.control_id {
            return;
        }
        tracing::warn!(peer = self.peer.node.0, "peer process exited");
        self.shared.metrics.tripwires_broken.increment(1);
        self.handler.on_peer_event(PeerEvent::TripwireBroken(self.peer.node));
        self.close_link(LinkKind::Bulk, CloseCode::ProcessExited);
        if self.close_link(LinkKind::Control, CloseCode::ProcessExited) {
            self.handler.on_peer_event(PeerEvent::Disconnected(self.peer.node));
        }
    }

    /// Removes and closes the connection of the given kind. Returns `true` if there was one.
    fn close_link(&self, kind: LinkKind, code: CloseCode) -> bool {
        let Some(link) = self.peer.slot(kind).write().take() else { return false };
        link.close(code);
        if kind == LinkKind::Control {
            self.shared.metrics.connected_peers.decrement(1.0);
        }
        true
    }
}

/// Dials the peer whenever the two nodes have no connection of this kind. Both nodes run this loop.
pub(super) async fn dial_loop(shared: Arc<Shared>, peer: Arc<Peer>, kind: LinkKind) {
    let mut backoff = Backoff::default();
    while !peer.removed.is_cancelled() {
        let existing = peer.slot(kind).read().as_ref().map(|link| link.connection.clone());
        let connection = match existing {
            Some(connection) => Some(connection),
            None => match run_until_redial(&peer, dial(&shared, &peer, kind)).await {
                Some(connection) => connection,
                None => continue,
            },
        };
        if let Some(connection) = connection {
            let connected_at = tokio::time::Instant::now();
            tokio::select! {
                biased;
                () = peer.removed.cancelled() => return,
                _ = connection.closed() => {}
            }
            backoff.on_disconnect(connected_at.elapsed());
        }
        let delay = backoff.next_delay(&mut *shared.rng.lock());
        run_until_redial(&peer, sleep(delay)).await;
    }
}

/// Makes one connection attempt, and passes the new connection to the peer's actor.
async fn dial(shared: &Shared, peer: &Peer, kind: LinkKind) -> Option<Connection> {
    match handshake::dial(shared, peer, kind).await {
        Ok(established) => {
            let connection = established.connection.clone();
            peer.send(PeerCommand::LinkUp(established)).await;
            return Some(connection);
        }
        // The peer's own attempt has won.
        Err(HandshakeError::Redundant) => {}
        Err(HandshakeError::Connection(error)) if CloseCode::Redundant.matches(&error) => {}
        Err(error) => {
            shared.metrics.dials_failed.increment(1);
            log_dial_failure(peer, kind, &error);
        }
    }
    None
}

/// Runs `future` and returns its output. Returns `None` early if a new connection attempt is
/// requested or the peer is removed.
async fn run_until_redial<T>(peer: &Peer, future: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        () = peer.removed.cancelled() => None,
        () = peer.redial.notified() => None,
        outcome = future => Some(outcome),
    }
}

/// Logs a rejected handshake as a warning. An unreachable peer is logged only at debug level.
fn log_dial_failure(peer: &Peer, kind: LinkKind, error: &HandshakeError) {
    let (node, connection) = (peer.node.0, kind.name());
    let is_rejection = match error {
        HandshakeError::Rejected(_) | HandshakeError::Mismatch(_) => true,
        HandshakeError::Connection(error) => is_handshake_rejection(error),
        _ => false,
    };
    if is_rejection {
        tracing::warn!(peer = node, connection, %error, "handshake with peer was rejected");
    } else if matches!(error, HandshakeError::NoAddress) {
        tracing::warn!(peer = node, connection, %error, "cannot connect to peer");
    } else {
        tracing::debug!(peer = node, connection, %error, "failed to connect to peer");
    }
}

/// Keeps a tripwire (the TCP connection for crash detection) open to the peer, and reports when the
/// peer's process exits. Runs until the QUIC connection `link` closes.
async fn monitor_tripwire(
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    link: Arc<Link>,
    mut source: TripwireSource,
) {
    let mut backoff = Backoff::default();
    loop {
        // If the TCP connection for crash detection is ready and the QUIC connection has also
        // closed, choose the TCP connection. It can still show whether the peer's process has
        // exited.
        let connected = tokio::select! {
            biased;
            connected = connect_tripwire(&shared, &mut source) => connected,
            () = link.closed.cancelled() => return,
        };
        if let Some(mut tripwire) = connected {
            let end = tokio::select! {
                biased;
                end = tripwire.wait_for_close() => Some(end),
                () = link.closed.cancelled() => None,
            };
            let end = match end {
                Some(end) => end,
                None => close_tripwire(&shared, &mut tripwire).await,
            };
            if end == TripwireEnd::Broken {
                peer.send(PeerCommand::TripwireBroken(link.id)).await;
                return;
            }
        }
        if link.closed.is_cancelled() {
            return;
        }
        tracing::debug!(
            peer = peer.node.0,
            "no TCP connection to the peer for crash detection (tripwire), retrying"
        );
        let delay = backoff.next_delay(&mut *shared.rng.lock());
        tokio::select! {
            biased;
            () = link.closed.cancelled() => return,
            () = sleep(delay) => {}
        }
    }
}

async fn connect_tripwire(shared: &Shared, source: &mut TripwireSource) -> Option<Tripwire> {
    match source {
        TripwireSource::Accept(registration) => registration.accept().await,
        TripwireSource::Dial(address, token, connected) => match connected.take() {
            Some(tripwire) => Some(tripwire),
            None => tripwire::dial(*address, shared.local_addr, token, &shared.shutdown).await.ok(),
        },
    }
}

/// Closes a tripwire (the TCP connection for crash detection) after its QUIC connection has closed.
///
/// If this node keeps running, it sends the goodbye byte so that the peer does not assume a crash.
/// It then waits briefly to see whether the peer's process exits.
async fn close_tripwire(shared: &Shared, tripwire: &mut Tripwire) -> TripwireEnd {
    if shared.shutdown.is_cancelled() {
        return TripwireEnd::Lost;
    }
    tripwire.send_bye();
    timeout(TRIPWIRE_GRACE_PERIOD, tripwire.wait_for_close()).await.unwrap_or(TripwireEnd::Lost)
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::network::NodeId;

    fn peer() -> Arc<Peer> {
        Peer::new(NodeId(2), ["peer:1".to_owned()].into(), 1, CancellationToken::new()).0
    }

    #[tokio::test(start_paused = true)]
    async fn new_address_interrupts_backoff() {
        let peer = peer();
        let delay = Duration::from_secs(2);
        let start = Instant::now();
        let (slept, ()) = tokio::join!(run_until_redial(&peer, sleep(delay)), async {
            peer.set_addresses(["peer:2".to_owned()].into());
        });
        assert!(slept.is_none());
        assert_eq!(start.elapsed(), Duration::ZERO);
        assert!(
            run_until_redial(&peer, sleep(delay)).await.is_some(),
            "a new address should interrupt only one backoff delay"
        );
        assert_eq!(start.elapsed(), delay);
    }

    #[tokio::test(start_paused = true)]
    async fn new_address_cancels_pending_dial() {
        let peer = peer();
        let attempt = run_until_redial(&peer, std::future::pending::<()>());
        let (result, ()) =
            tokio::join!(attempt, async { peer.set_addresses(["peer:2".to_owned()].into()) });
        assert!(
            result.is_none(),
            "a new address should cancel the connection attempt in \
             progress"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn peer_removal_cancels_pending_dial() {
        let peer = peer();
        peer.removed.cancel();
        assert!(run_until_redial(&peer, std::future::pending::<()>()).await.is_none());
    }
}
