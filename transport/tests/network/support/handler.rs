//! A handler that records what it sees and does what the request says.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_transport::{BoxFuture, Handler, Lane, MAX_FRAME_BYTES, NodeId, PeerEvent};
use tokio::{
    sync::{Semaphore, mpsc},
    time::{Instant, timeout},
};

use super::TEST_TIMEOUT;

/// What a handler saw, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Observed {
    Peer(PeerEvent),
    Notification(NodeId, Lane, Bytes),
    Call(NodeId, Lane, Bytes),
    /// The future of a call was dropped before it was done.
    Dropped(Bytes),
}

/// Answers by the first word of the request:
/// `wait…` when the test releases it, `refuse…` not at all, `huge…` over the limit, else at once
/// with the request itself.
pub struct TestHandler {
    observed: mpsc::UnboundedSender<Observed>,
    release: Arc<Semaphore>,
}

impl TestHandler {
    pub fn new() -> (Arc<Self>, mpsc::UnboundedReceiver<Observed>) {
        let (observed, receiver) = mpsc::unbounded_channel();
        (Arc::new(Self { observed, release: Arc::new(Semaphore::new(0)) }), receiver)
    }

    /// Lets `calls` waiting calls answer.
    pub fn release(&self, calls: usize) {
        self.release.add_permits(calls);
    }

    fn record(&self, observed: Observed) {
        // Nobody listens once the test is done.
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
            assert!(!request.starts_with(b"panic"), "as it was asked to");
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
        assert!(!payload.starts_with(b"panic"), "as it was asked to");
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

/// The next thing seen for which `matches` holds; what comes before it is skipped.
pub async fn wait_for(
    observed: &mut mpsc::UnboundedReceiver<Observed>,
    predicate: impl Fn(&Observed) -> bool,
) -> Observed {
    let mut skipped = Vec::new();
    let found = timeout(TEST_TIMEOUT, async {
        loop {
            let next = observed.recv().await.expect("the handler lives");
            if predicate(&next) {
                return next;
            }
            skipped.push(next);
        }
    })
    .await;
    found.unwrap_or_else(|_| panic!("not seen; instead {skipped:?}"))
}
