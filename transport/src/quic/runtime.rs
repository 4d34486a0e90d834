//! A quinn runtime that gives an incoming connection its own task only after authentication.
//!
//! quinn queues a connection's packets without a limit, and keeps a closed connection for a time
//! that the client controls. The accepting task therefore runs the connection's driver itself
//! during the TLS handshake. A flood or a timeout then frees the connection at once.

use std::{
    cell::Cell, future::poll_fn, io, net::UdpSocket, pin::Pin, sync::Arc, task::Poll, time::Instant,
};

use futures_util::{FutureExt as _, future::BoxFuture};
use quinn::{AsyncTimer, AsyncUdpSocket, ConnectionError, Runtime, TokioRuntime};
use tokio::task::coop::{has_budget_remaining, unconstrained};

tokio::task_local! {
    /// Receives the driver that quinn spawns inside [`authenticate`].
    static DRIVER: Cell<Option<BoxFuture<'static, ()>>>;
}

/// The runtime of the peer endpoint.
#[derive(Debug)]
pub(super) struct PeerRuntime;

impl Runtime for PeerRuntime {
    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(deadline)
    }

    fn spawn(&self, driver: BoxFuture<'static, ()>) {
        match DRIVER.try_with(|_| ()) {
            Ok(()) => DRIVER.with(|slot| slot.set(Some(driver))),
            Err(_) => TokioRuntime.spawn(driver),
        }
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

/// Completes the TLS handshake that `accept` starts on an endpoint with a [`PeerRuntime`]. Fails
/// with [`ConnectionError::LocallyClosed`] if the client floods the connection.
pub(super) async fn authenticate<T, F: Future<Output = Result<T, ConnectionError>> + Unpin>(
    accept: impl FnOnce() -> Result<F, ConnectionError>,
) -> Result<T, ConnectionError> {
    let (connecting, driver) =
        DRIVER.sync_scope(Cell::new(None), || (accept(), DRIVER.with(Cell::take)));
    let mut connecting = unconstrained(connecting?).fuse();
    let mut driver = driver.expect("quinn spawns a driver for each connection");
    let mut error = ConnectionError::LocallyClosed;
    let handshake = poll_fn(|cx| {
        let is_running = driver.poll_unpin(cx).is_pending();
        match connecting.poll_unpin(cx) {
            Poll::Ready(Ok(connection)) if is_running => return Poll::Ready(Ok(connection)),
            // The driver continues, so that the client learns why its handshake failed.
            Poll::Ready(Err(cause)) => error = cause,
            _ => {}
        }
        // Tokio's budget lasts for 128 queued packets, and a handshake has about 10.
        match is_running && has_budget_remaining() {
            true => Poll::Pending,
            false => Poll::Ready(Err(error.clone())),
        }
    });
    handshake.await.inspect(|_| TokioRuntime.spawn(driver))
}

#[cfg(test)]
mod tests {
    use tokio::sync::{mpsc, oneshot};

    use super::*;

    /// Queues 1,000 packets, of which number `last` completes the handshake. Returns whether the
    /// handshake succeeded, and whether the queue still exists.
    async fn handshake(last: usize) -> (bool, bool) {
        let (packets, mut queue) = mpsc::unbounded_channel();
        (0..1_000).for_each(|number| packets.send(number).unwrap());
        let (connected, connecting) = oneshot::channel();
        let accept = || {
            PeerRuntime.spawn(Box::pin(async move {
                while queue.recv().await != Some(last) {}
                connected.send(()).unwrap();
                while queue.recv().await.is_some() {}
            }));
            Ok(connecting.map(Ok))
        };
        (authenticate(accept).await.is_ok(), !packets.is_closed())
    }

    #[tokio::test]
    async fn flood_before_authentication_frees_the_connection() {
        assert_eq!(handshake(999).await, (false, false));
    }

    #[tokio::test]
    async fn burst_right_after_authentication_keeps_the_connection() {
        assert_eq!(handshake(5).await, (true, true));
    }
}
