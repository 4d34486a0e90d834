//! The [`Network`] implementation for one simulated node.

use std::{future::ready, sync::Arc};

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use super::{
    Inner, guest,
    state::{Packet, SendError},
};
use crate::{
    network::{
        BoxFuture, CallError, GuestCallError, Handler, Lane, MAX_FRAME_BYTES, Network, NodeId,
        NotifyError, Reply, RoundTripTime,
    },
    protocol::PeerInfo,
};

/// The network interface of one process in the simulation. It loses all connections when its node
/// crashes, shuts down or restarts. Dropping this value shuts the process down.
pub struct SimNetwork {
    id: NodeId,
    generation: u64,
    inner: Arc<Inner>,
}

impl SimNetwork {
    pub(super) fn new(id: NodeId, generation: u64, inner: Arc<Inner>) -> Self {
        Self { id, generation, inner }
    }
}

impl Network for SimNetwork {
    fn local_id(&self) -> NodeId {
        self.id
    }

    fn serve(&self, handler: Arc<dyn Handler>) {
        self.inner.update(|state| state.serve(self.id, self.generation, handler));
    }

    fn set_peers(&self, peers: Vec<(NodeId, String)>) {
        let peers = peers.into_iter().map(|(peer, _)| peer).filter(|&peer| peer != self.id);
        self.inner.update(|state| state.set_peers(self.id, self.generation, peers.collect()));
    }

    fn set_generation(&self, generation: u32) {
        if let Some(node) = self.inner.state.lock().live_node(self.id, self.generation) {
            node.capabilities.generation = generation;
        }
        self.set_peers(Vec::new());
    }

    fn is_connected(&self, peer: NodeId) -> bool {
        self.inner.state.lock().is_connected(self.id, self.generation, peer)
    }

    fn peer_info(&self, peer: NodeId) -> Option<PeerInfo> {
        self.inner.state.lock().peer_info(self.id, self.generation, peer)
    }

    fn round_trip_time(&self, peer: NodeId) -> Option<RoundTripTime> {
        let state = self.inner.state.lock();
        let is_connected = state.is_connected(self.id, self.generation, peer);
        is_connected.then(|| state.round_trip_time(self.id, peer))
    }

    fn call(
        &self,
        to: NodeId,
        lane: Lane,
        request: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let bytes = request.len();
        if bytes > MAX_FRAME_BYTES {
            return Box::pin(ready(Err(CallError::TooLarge { bytes })));
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Box::pin(ready(Err(CallError::DeadlineExceeded(to))));
        }
        let sent = self.inner.update(|state| {
            state.send_request((self.id, self.generation), to, lane, request, remaining)
        });
        let (call, response) = match sent {
            Ok(sent) => sent,
            Err(SendError::NotConnected) => {
                return Box::pin(ready(Err(CallError::NotConnected(to))));
            }
            Err(SendError::Full) => return Box::pin(ready(Err(CallError::Overloaded(to)))),
        };
        let guard = PendingCallGuard { inner: Arc::clone(&self.inner), id: self.id, to, call };
        Box::pin(async move {
            let _guard = guard;
            match timeout_at(deadline, response).await {
                Err(_) => Err(CallError::DeadlineExceeded(to)),
                Ok(Err(_) | Ok(Reply::Failed)) => Err(CallError::ConnectionLost(to)),
                Ok(Ok(Reply::Response(response))) => Ok(response),
                Ok(Ok(Reply::Declined)) => Err(CallError::Rejected(to)),
                Ok(Ok(Reply::Busy)) => Err(CallError::Overloaded(to)),
            }
        })
    }

    fn notify(&self, to: NodeId, lane: Lane, payload: Bytes) -> Result<(), NotifyError> {
        if payload.len() > MAX_FRAME_BYTES {
            return Err(NotifyError::TooLarge);
        }
        let packet = Packet::Notification(payload);
        let sent =
            self.inner.update(|state| state.send((self.id, self.generation), to, lane, packet));
        sent.map_err(|error| match error {
            SendError::NotConnected => NotifyError::NotConnected(to),
            SendError::Full => NotifyError::Overloaded(to),
        })
    }

    fn resolve(&self, name: &str) -> BoxFuture<'static, Vec<String>> {
        let exists = self.inner.state.lock().addresses.contains_key(name);
        Box::pin(ready(Vec::from_iter(exists.then(|| name.to_owned()))))
    }

    fn call_as_guest(
        &self,
        address: &str,
        request: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<(NodeId, Bytes), GuestCallError>> {
        let (inner, caller) = (Arc::clone(&self.inner), (self.id, self.generation));
        Box::pin(guest::call(inner, caller, address.to_owned(), request, deadline))
    }

    fn shutdown(&self) -> BoxFuture<'static, ()> {
        self.inner.update(|state| state.stop(self.id, self.generation));
        Box::pin(ready(()))
    }
}

impl Drop for SimNetwork {
    fn drop(&mut self) {
        self.inner.update(|state| state.stop(self.id, self.generation));
    }
}

/// Removes the pending call when the caller's future is dropped.
struct PendingCallGuard {
    inner: Arc<Inner>,
    id: NodeId,
    to: NodeId,
    call: u64,
}

impl Drop for PendingCallGuard {
    fn drop(&mut self) {
        self.inner.state.lock().cancel_call(self.id, self.to, self.call);
    }
}
