//! Registers the Mosaic frontend's routes, listeners and background tasks.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::entities::{EntityHandler, NoopHandler};
use heliograph_server::{
    Frontend, FrontendContext, HttpResponse, Port, Problem, RequestContext, Security,
    ServerBuilder, json_response,
};
use http::{Method, StatusCode};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::{
    blobs::BlobHandler,
    config::{InboxPolicy, MosaicConfig},
    dht::{self, DHT_PUBLICATIONS},
    identity::ServerIdentity,
    metrics::METRICS,
    moderation::{self, MODERATION},
    net::{connection, websocket},
    records::{AuthorHandler, TagHandler, rows::SERVER},
    state::MosaicState,
    storage::{self, lease::LedgerHandler},
    users::USERS,
};

/// The ALPN protocol id of Mosaic.
const ALPN_PROTOCOL: &str = "mosaic";
/// Delay between attempts to load the server key from the cluster.
const KEY_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The frontend that serves the Mosaic protocol.
#[derive(Debug)]
pub struct MosaicFrontend(pub MosaicConfig);

impl Frontend for MosaicFrontend {
    fn name(&self) -> &'static str {
        "mosaic"
    }

    fn entity_handlers(&self) -> Vec<Arc<dyn EntityHandler>> {
        entity_handlers()
    }

    fn register(self: Box<Self>, context: &FrontendContext, builder: &mut ServerBuilder<'_>) {
        builder.register_metrics(METRICS);
        builder.add_openapi(include_str!("../openapi.json"));
        let identity = Arc::new(ServerIdentity::default());
        let key_ready = CancellationToken::new();
        let security = Security::SelfSigned(Arc::clone(&identity) as _, key_ready.clone());
        let state = Arc::new(MosaicState::new(
            &self.0,
            identity,
            context.cluster.clone(),
            builder.limit_cpu(),
        ));
        dht::spawn_publisher(context, &state);
        context.spawn(load_server_key(Arc::clone(&state), key_ready));
        builder
            .routes(Port::Client)
            .get("/api/v1/mosaic", "mosaic", &state, MosaicState::server_info)
            .get("/mosaic/{key}", "mosaic_page", &state, MosaicState::serve_page)
            .get("/mosaic/style.css", "mosaic_page", &state, MosaicState::serve_stylesheet)
            .websocket(
                websocket::PATH,
                websocket::SUBPROTOCOL,
                websocket::config(),
                &state,
                websocket::accept,
            );
        let (hidden_path, item_path) = ("/admin/v1/mosaic/hidden", "/admin/v1/mosaic/hidden/{key}");
        builder
            .routes(Port::Admin)
            .get(hidden_path, "admin_mosaic", &state, MosaicState::list_hidden)
            .route(Method::PUT, item_path, "admin_mosaic", &state, MosaicState::hide)
            .route(Method::DELETE, item_path, "admin_mosaic", &state, MosaicState::unhide);
        let (users_path, item_path) = ("/admin/v1/mosaic/users", "/admin/v1/mosaic/users/{key}");
        builder
            .routes(Port::Admin)
            .get(users_path, "admin_mosaic", &state, MosaicState::list_users)
            .route(Method::PUT, item_path, "admin_mosaic", &state, MosaicState::add_user)
            .route(Method::DELETE, item_path, "admin_mosaic", &state, MosaicState::remove_user);
        let unapproved_path = "/admin/v1/mosaic/unapproved";
        let approve_path = "/admin/v1/mosaic/unapproved/{key}/approve";
        let decline_path = "/admin/v1/mosaic/unapproved/{key}/decline";
        builder
            .routes(Port::Admin)
            .get("/admin/v1/mosaic/log", "admin_mosaic", &state, MosaicState::list_moderation_log)
            .get(unapproved_path, "admin_mosaic", &state, MosaicState::list_unapproved)
            .route(Method::POST, approve_path, "admin_mosaic", &state, MosaicState::approve)
            .route(Method::POST, decline_path, "admin_mosaic", &state, MosaicState::decline);
        storage::start(context, builder, &state);
        if self.0.inbox == InboxPolicy::Moderated {
            context.spawn(Arc::clone(&state).run_unapproved_gauge());
        }
        let watch_state = Arc::clone(&state);
        context.watch_entity(moderation::moderation_entity(), move || {
            let state = Arc::clone(&watch_state);
            async move { state.reload_blocklist().await }
        });
        let (listen, tcp_state) = (self.0.listen, Arc::clone(&state));
        builder.listen(ALPN_PROTOCOL, listen, security.clone(), None, move |stream, conn| {
            connection::serve_tcp(stream, conn, Arc::clone(&tcp_state))
        });
        builder.listen_quic(ALPN_PROTOCOL, listen, security, move |quic, conn| {
            connection::serve_quic(quic, conn, Arc::clone(&state))
        });
    }
}

/// Returns the handlers for Mosaic's entity kinds. Every node needs them, even if the Mosaic
/// frontend is disabled.
pub fn entity_handlers() -> Vec<Arc<dyn EntityHandler>> {
    vec![
        Arc::new(AuthorHandler),
        Arc::new(TagHandler),
        Arc::new(NoopHandler(SERVER)),
        Arc::new(NoopHandler(MODERATION)),
        Arc::new(BlobHandler),
        Arc::new(LedgerHandler),
        Arc::new(NoopHandler(USERS)),
        Arc::new(NoopHandler(DHT_PUBLICATIONS)),
    ]
}

/// Retries until the server key is loaded, then signals `key_ready`. Clients cannot connect before
/// that.
async fn load_server_key(state: Arc<MosaicState>, key_ready: CancellationToken) {
    while state.server_key().await.is_err() {
        tokio::time::sleep(KEY_RETRY_INTERVAL).await;
    }
    key_ready.cancel();
}

impl MosaicState {
    /// Handles `GET /api/v1/mosaic`, which returns the server's public key and URLs.
    async fn server_info(&self, _: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let key = self.server_key().await?.to_string();
        Ok(json_response(StatusCode::OK, &json!({ "server_key": key, "urls": self.urls })))
    }
}
