//! A test handler that records its input and behaves according to the request payload.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_transport::{BoxFuture, Handler, Lane, MAX_FRAME_BYTES, NodeId, PeerEvent};
use tokio::{
    sync::{Semaphore, mpsc},
    time::{Instant, timeout},
};

use super::TEST_TIMEOUT;

/// An event that the test handler recorded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Observed {
    Peer(PeerEvent),
    Notification(NodeId, Lane, Bytes),
    Call(NodeId, Lane, Bytes),
    /// A call's future was dropped before it completed.
    Dropped(Bytes),
}

/// A handler for tests that responds with the request's own payload. It behaves differently if the
/// payload starts with one of these words:
///
/// - `wait`: responds only after the test calls `release`.
/// - `refuse`: declines the call.
/// - `huge`: returns a response that exceeds the frame size limit.
/// - `panic`: panics.
pub struct TestHandler {
    observed: mpsc::UnboundedSender<Observed>,
    release: Arc<Semaphore>,
}

impl TestHandler {
    pub fn new() -> (Arc<Self>, mpsc::UnboundedReceiver<Observed>) {
        let (observed, receiver) = mpsc::unbounded_channel();
        (Arc::new(Self { observed, release: Arc::new(Semaphore::new(0)) }), receiver)
    }

    /// Lets the given number of waiting calls respond.
    pub fn release(&self, calls: usize) {
        self.release.add_permits(calls);
    }

    fn record(&self, observed: Observed) {
        // Ignore a send error, because the test drops the receiving end of the channel when it
        // finishes.
        let _ = self.observed.send(observed);
    }
}

impl Handler for TestHandler {
    fn call(
        self: Arc<Self>,
        from: NodeId,
        lane: Lane,
        request: Bytes,
        _deadline: Instant,
    ) -> BoxFuture<'static, Option<Bytes>> {
        Box::pin(async move {
            self.record(Observed::Call(from, lane, request.clone()));
            assert!(!request.starts_with(b"panic"), "panic requested by the test");
            if request.starts_with(b"refuse") {
                return None;
            }
            if request.starts_with(b"huge") {
                return Some(Bytes::from(vec![0; MAX_FRAME_BYTES + 1]));
            }
            if request.starts_with(b"wait") {
                let mut guard = DropGuard(Some((Arc::clone(&self), request.clone())));
                self.release.acquire().await.ok()?.forget();
                guard.0 = None;
            }
            Some(request)
        })
    }

    fn notify(&self, from: NodeId, lane: Lane, payload: Bytes) {
        assert!(!payload.starts_with(b"panic"), "panic requested by the test");
        self.record(Observed::Notification(from, lane, payload));
    }

    fn on_peer_event(&self, event: PeerEvent) {
        self.record(Observed::Peer(event));
    }
}

struct DropGuard(Option<(Arc<TestHandler>, Bytes)>);

impl Drop for DropGuard {
    fn drop(&mut self) {
        if let Some((handler, request)) = self.0.take() {
            handler.record(Observed::Dropped(request));
        }
    }
}

/// Returns the next recorded event that matches `predicate`, skipping earlier ones.
pub async fn wait_for(
    observed: &mut mpsc::UnboundedReceiver<Observed>,
    predicate: impl Fn(&Observed) -> bool,
) -> Observed {
    let mut skipped = Vec::new();
    let found = timeout(TEST_TIMEOUT, async {
        loop {
            let next = observed.recv().await.expect("the handler should still be alive");
            if predicate(&next) {
                return next;
            }
            skipped.push(next);
        }
    })
    .await;
    found.unwrap_or_else(|_| panic!("timed out waiting for an event; skipped {skipped:?}"))
}
