//! Handler for `GET /api/v1/gateway/status`.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::{
    ClientPolicy, Cluster, Env, Relay,
    entities::Entities,
    model::{MAX_DEVICE_ID_BYTES, MAX_MESSAGE_ID_BYTES},
};
use heliograph_server::{DrainController, HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::{
    JSON_SUBPROTOCOL, MSGPACK_SUBPROTOCOL,
    config::{MosaConfig, SocketConfig},
    files,
    ice_servers::{IceServers, TurnSecret},
    messages::routes::{MAX_RECEIVE_LIMIT, MAX_RECEIVE_WAIT},
    public_urls::PublicUrlCache,
    wire::{headers, message::MAX_ACK_ITEMS},
};

/// Version of the published MOSA API.
const API_VERSION: &str = "1.0";
/// Timeout for authenticating the caller. It is short because the status endpoint must respond even
/// while the cluster is unavailable.
const AUTH_TIMEOUT: Duration = Duration::from_secs(1);

/// Reports the gateway's health, capabilities and limits.
pub(crate) struct StatusService {
    relay: Arc<dyn Relay>,
    entities: Entities,
    env: Env,
    turn_secret: Option<TurnSecret>,
    socket: SocketConfig,
    public_urls: Arc<PublicUrlCache>,
    drain: Arc<DrainController>,
}

impl StatusService {
    pub(crate) fn new(
        cluster: &Cluster,
        config: &MosaConfig,
        public_urls: &Arc<PublicUrlCache>,
        drain: &Arc<DrainController>,
    ) -> Self {
        Self {
            relay: Arc::clone(&cluster.relay),
            entities: cluster.entities.clone(),
            env: cluster.env.clone(),
            turn_secret: config.turn_secret.clone(),
            socket: config.socket.clone(),
            public_urls: Arc::clone(public_urls),
            drain: Arc::clone(drain),
        }
    }

    pub(crate) async fn get_status(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        headers::check_accept(&ctx.parts.headers)?;
        let (status, policy) = (self.relay.status(), self.relay.client_policy());
        let health = if self.drain.is_draining() {
            heliograph_cluster_api::RelayHealth::Draining
        } else {
            status.health
        };
        let now_ms = self.env.clock.wall_ms();
        let urls = self.public_urls.get(&ctx.origin());
        let [stun_urls, turn_urls] = self.relay.ice_server_urls();
        let turn_secret = self.turn_secret.as_ref();
        let ice_servers = IceServers { stun_urls, turn_urls, turn_secret };
        let pseudonym = if ice_servers.has_turn() { self.turn_pseudonym(ctx).await } else { None };
        let body = json!({
            "status": health,
            "version": API_VERSION,
            "capabilities": {
                "websocket_enabled": true,
                "websocket_url": urls.websocket,
                "nodes": self.relay.websocket_urls(),
                "ice_servers": ice_servers.to_json(pseudonym.as_deref(), now_ms),
                "push_enabled": policy.push_enabled,
                "files_enabled": policy.files_enabled,
                "live_frames_enabled": policy.ephemeral_frames_enabled,
                "websocket_subprotocols": [JSON_SUBPROTOCOL, MSGPACK_SUBPROTOCOL],
                "registration": policy.registration,
                "durability": "majority",
                "server_time": now_ms / 1000,
                "timestamp_skew_seconds": policy.max_timestamp_skew.as_secs(),
                "shards_without_leader": status.shards_without_leader,
                "dedup_window_seconds": policy.dedup_window.as_secs(),
                "ttl_default_seconds": policy.default_ttl.as_secs(),
                "ttl_max_seconds": policy.max_ttl.as_secs(),
                "limits": self.limits_json(&policy, ctx.max_body_bytes()),
            },
        });
        Ok(json_response(StatusCode::OK, &body))
    }

    /// Returns the `limits` object of the status response.
    fn limits_json(&self, policy: &ClientPolicy, max_body_bytes: usize) -> Value {
        json!({
            "body_bytes_max": max_body_bytes,
            "content_bytes_max": policy.max_content_bytes,
            "frame_bytes_max": self.socket.websocket.max_message_bytes,
            "mailbox_messages_max": policy.max_mailbox_messages,
            "mailbox_bytes_max": policy.max_mailbox_bytes,
            "device_id_bytes_max": MAX_DEVICE_ID_BYTES,
            "message_id_bytes_max": MAX_MESSAGE_ID_BYTES,
            "receive_limit_max": MAX_RECEIVE_LIMIT,
            "receive_wait_seconds_max": MAX_RECEIVE_WAIT.as_secs(),
            "acknowledge_items_max": MAX_ACK_ITEMS,
            "upload_bytes_max": files::MAX_UPLOAD_BYTES,
            "file_bytes_max": files::MAX_FILE_BYTES,
            "file_chunks_max": files::MAX_CHUNKS,
            "files_bytes_max": policy.max_sender_file_bytes,
            "in_flight_max": self.socket.max_in_flight,
            "requests_per_second": policy.requests_per_second,
            "requests_burst": policy.requests_burst,
            "device_bytes_per_second": policy.device_rate,
            "link_bytes_per_second": policy.link_rate,
            "sender_messages_max": policy.max_sender_messages,
            "sender_bytes_max": policy.max_sender_bytes,
            "registrations_per_hour": policy.registrations_per_hour,
            "registrations_burst": policy.registrations_burst,
            "connections_by_address": policy.max_connections_per_address,
        })
    }

    /// Returns a pseudonym that hides the caller's device id from TURN servers, or `None` if the
    /// caller is not authenticated.
    async fn turn_pseudonym(&self, ctx: &RequestContext) -> Option<String> {
        let deadline = Instant::now() + AUTH_TIMEOUT;
        let principal = self.relay.authenticate(&ctx.bearer_token().ok()?, deadline).await.ok()?;
        let name = self.entities.derive_idempotency_key(principal.device.as_str(), "calls").ok()?;
        Some(hex::encode(&name.0[..8]))
    }
}
