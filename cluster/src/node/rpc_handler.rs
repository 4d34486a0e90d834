//! Dispatches requests and notifications from peers by their service tag.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_transport::{BoxFuture, Handler, Lane, NodeId, PeerEvent};
use tokio::time::Instant;

use crate::{
    admin, blobs,
    coordination::bootstrap,
    integrity,
    node::{context::Context, heartbeat_actor},
    raft,
    relay::RelayService,
    rpc::{
        node_wire::{self, Heartbeat, NodeRequest},
        service_tag,
    },
};

/// The transport [`Handler`] that routes incoming messages to this node's services.
pub(crate) struct RpcHandler {
    pub(crate) context: Arc<Context>,
    pub(crate) relay_service: Arc<RelayService>,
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
                let group = self.context.group(target.group)?;
                if group.incarnation() != target.incarnation
                    || !integrity::should_accept_rpc(&self.context, &group, from, kind, &body).await
                {
                    return None;
                }
                group.handle_rpc(kind, body).await
            }),
            Some((service_tag::RELAY, body)) => {
                Arc::clone(&self.relay_service).handle_request(from, body, deadline)
            }
            Some((service_tag::NODE, body)) => Box::pin(async move {
                let request = node_wire::decode::<NodeRequest>(&body)?;
                let response = bootstrap::handle_request(&self.context, from, request).await?;
                // Responses carry no service tag, so strip it.
                Some(node_wire::encode(&response).slice(1..))
            }),
            Some((service_tag::ADMIN, body)) => {
                let (context, relay_service) =
                    (Arc::clone(&self.context), Arc::clone(&self.relay_service));
                Box::pin(admin::handle_rpc(context, relay_service, body, deadline))
            }
            // On a stalled disk, each request would block another thread.
            Some((service_tag::BLOBS, body)) if !self.context.disk_health.is_stalled() => {
                Box::pin(blobs::handle_rpc(Arc::clone(&self.context), body))
            }
            Some((service_tag::INTEGRITY, body)) => {
                let (context, relay_service) =
                    (Arc::clone(&self.context), Arc::clone(&self.relay_service));
                Box::pin(integrity::handle_rpc(context, relay_service, from, body, deadline))
            }
            _ => Box::pin(std::future::ready(None)),
        }
    }

    fn notify(&self, from: NodeId, _lane: Lane, payload: Bytes) {
        match service_tag::split(payload) {
            Some((service_tag::NODE, body)) => {
                if let Some(heartbeat) = node_wire::decode::<Heartbeat>(&body) {
                    heartbeat_actor::on_heartbeat(&self.context, from, heartbeat);
                }
            }
            Some((service_tag::RELAY, body)) => self.relay_service.on_notice(from, body),
            _ => tracing::warn!(peer = %from, "dropped notification with unknown service tag"),
        }
    }

    fn on_peer_event(&self, event: PeerEvent) {
        if let PeerEvent::Connected(peer) = event {
            integrity::on_peer_connected(&self.context, peer);
        }
        heartbeat_actor::on_peer_event(&self.context, event);
        self.relay_service.on_peer_event(event);
    }
}
