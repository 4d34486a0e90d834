//! Passes each request or notification from a peer to the service that handles it. The first byte
//! of the message (the service tag) selects the service.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_transport::{BoxFuture, Handler, Lane, NodeId, PeerEvent};
use tokio::time::Instant;

use super::components::Components;
use crate::{
    integrity, raft,
    rpc::{
        node_wire::{self, Heartbeat, NodeRequest},
        service_tag,
    },
};

/// The transport [`Handler`] that routes incoming messages to this node's services.
pub(super) struct RpcHandler {
    pub(super) node: Arc<Components>,
}

impl Handler for RpcHandler {
    fn call(
        self: Arc<Self>,
        from: NodeId,
        _lane: Lane,
        request: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Option<Bytes>> {
        match service_tag::split(request) {
            Some((service_tag::RAFT, body)) => Box::pin(async move {
                let (kind, target, body) = raft::decode_header(body)?;
                let group = self.node.replicas.group(target.group)?;
                if group.incarnation() != target.incarnation
                    || !integrity::should_accept_rpc(&self.node.checker, &group, from, kind, &body)
                        .await
                {
                    return None;
                }
                group.handle_rpc(kind, body).await
            }),
            Some((service_tag::RELAY, body)) => {
                Arc::clone(&self.node.relay).handle_request(from, body, deadline)
            }
            Some((service_tag::NODE, body)) => Box::pin(async move {
                let request = node_wire::decode::<NodeRequest>(&body)?;
                let response = self.node.bootstrap.handle_request(from, request).await?;
                // Responses carry no service tag, so strip it.
                Some(node_wire::encode(&response).slice(1..))
            }),
            Some((service_tag::ADMIN, body)) => {
                Box::pin(Arc::clone(&self.node.admin).handle_rpc(body, deadline))
            }
            // Reject blob requests while the disk is stalled, because each request would block one
            // more thread.
            Some((service_tag::BLOBS, body)) if !self.node.health.disk.is_stalled() => {
                Box::pin(Arc::clone(&self.node.blob_server).handle_rpc(body))
            }
            Some((service_tag::INTEGRITY, body)) => {
                let (checker, salvager) =
                    (Arc::clone(&self.node.checker), Arc::clone(&self.node.salvager));
                Box::pin(integrity::handle_rpc(checker, salvager, from, body, deadline))
            }
            Some((service_tag::SPLITS, body)) => {
                Box::pin(std::future::ready(self.node.forker.handle_rpc(&body)))
            }
            _ => Box::pin(std::future::ready(None)),
        }
    }

    fn guest_call(
        self: Arc<Self>,
        from: NodeId,
        request: Bytes,
    ) -> BoxFuture<'static, Option<Bytes>> {
        Box::pin(Arc::clone(&self.node.admission).handle_call(from, request))
    }

    fn notify(&self, from: NodeId, _lane: Lane, payload: Bytes) {
        match service_tag::split(payload) {
            Some((service_tag::NODE, body)) => {
                if let Some(heartbeat) = node_wire::decode::<Heartbeat>(&body) {
                    self.node.heartbeats.on_heartbeat(from, heartbeat);
                }
            }
            Some((service_tag::RELAY, body)) => self.node.relay.on_notice(from, body),
            _ => tracing::warn!(peer = %from, "dropped notification with unknown service tag"),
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
