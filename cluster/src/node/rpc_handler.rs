//! Passes each request or notice from a peer to its handler.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use heliograph_transport::{BoxFuture, Handler, Lane, NodeId, PeerEvent};
use tokio::time::Instant;

use super::{components::Components, endpoints};
use crate::{
    messaging::leader::notifier::NoticeSink,
    recovery::integrity,
    replication::raft,
    rpc::{self, Call, endpoints::Endpoints, service_tag},
};

/// The deadline for handling a guest call, which carries none. The transport closes a guest's
/// connection after the same time.
const GUEST_TIMEOUT: Duration = Duration::from_secs(8);

/// The transport [`Handler`] that routes incoming messages to this node's services.
pub(super) struct RpcHandler {
    node: Arc<Components>,
    for_peers: Endpoints<Components>,
    for_guests: Endpoints<Components>,
}

impl RpcHandler {
    pub(super) fn new(node: Arc<Components>) -> Self {
        Self { node, for_peers: endpoints::for_peers(), for_guests: endpoints::for_guests() }
    }
}

impl Handler for RpcHandler {
    fn call(
        self: Arc<Self>,
        from: NodeId,
        _lane: Lane,
        request: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Option<Bytes>> {
        if request.first() != Some(&service_tag::RAFT) {
            return self.for_peers.serve(&self.node, Call { from, deadline }, &request);
        }
        Box::pin(async move {
            let (kind, target, body) = raft::decode_header(request.slice(1..))?;
            let group = self.node.replicas.group(target.group)?;
            if group.incarnation() != target.incarnation
                || !integrity::should_accept_rpc(&self.node.checker, &group, from, kind, &body)
                    .await
            {
                return None;
            }
            group.handle_rpc(kind, body).await
        })
    }

    fn guest_call(
        self: Arc<Self>,
        from: NodeId,
        request: Bytes,
    ) -> BoxFuture<'static, Option<Bytes>> {
        let call = Call { from, deadline: Instant::now() + GUEST_TIMEOUT };
        self.for_guests.serve(&self.node, call, &request)
    }

    fn notify(&self, from: NodeId, _lane: Lane, payload: Bytes) {
        let handled = match &payload[..] {
            [service_tag::HEARTBEAT, body @ ..] => rpc::decode(body)
                .map(|heartbeat| self.node.heartbeats.on_heartbeat(from, heartbeat)),
            [service_tag::NOTICE, body @ ..] => {
                rpc::decode(body).map(|notice| self.node.relay.on_notice(from, notice))
            }
            _ => None,
        };
        if handled.is_none() {
            rpc::report_protocol_error("notice", "cannot decode the notice");
        }
    }

    fn on_peer_event(&self, event: PeerEvent) {
        if let PeerEvent::Connected(peer) = event {
            integrity::on_peer_connected(&self.node.checker, peer);
        }
        self.node.heartbeats.on_peer_event(event);
        self.node.relay.on_peer_event(event);
    }
}
