//! Registers the Mosaic frontend's routes, listeners and background tasks.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::entities::{EntityHandler, NoopHandler};
use heliograph_server::{
    Frontend, FrontendContext, HttpResponse, Port, Problem, RequestContext, Routes, Security,
    ServerBuilder, json_response,
};
use http::{Method, StatusCode};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::{
    anonymous_lease::{LedgerHandler, ledger_entity},
    blobs::rows::BlobHandler,
    blocklist::rows::{MODERATION, moderation_entity},
    config::{InboxPolicy, MosaicConfig},
    dht::DHT_PUBLICATIONS,
    html::PageService,
    identity::ServerIdentity,
    metrics::METRICS,
    moderation::{approval::ApprovalQueue, routes::ModerationService},
    net::{
        connection,
        websocket::{self, WebSocketEndpoint},
    },
    publishing_policy::{USERS, UserService},
    records::{AuthorHandler, TagHandler, rows::SERVER},
    services::Services,
    usage_routes::UsageService,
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
        let services = Services::new(&self.0, context.cluster.clone(), builder.limit_cpu());
        let Services { identity, pages, handlers, .. } = &services;
        let key_ready = CancellationToken::new();
        let security = Security::SelfSigned(Arc::clone(identity) as _, key_ready.clone());
        spawn_tasks(context, &self.0, &services, key_ready);

        let info = Arc::new(ServerInfo { identity: Arc::clone(identity), urls: self.0.urls });
        let endpoint = Arc::new(WebSocketEndpoint {
            identity: Arc::clone(identity),
            env: context.cluster.env.clone(),
            handlers: Arc::clone(handlers),
        });
        builder
            .routes(Port::Client)
            .get("/api/v1/mosaic", "mosaic", &info, ServerInfo::get)
            .get("/mosaic/{key}", "mosaic_page", pages, PageService::serve_page)
            .get("/mosaic/style.css", "mosaic_page", pages, PageService::serve_stylesheet)
            .websocket(
                websocket::PATH,
                websocket::SUBPROTOCOL,
                websocket::config(),
                &endpoint,
                websocket::accept,
            );
        add_admin_routes(&mut builder.routes(Port::Admin), &services);

        let (listen, tcp_handlers) = (self.0.listen, Arc::clone(handlers));
        builder.listen(ALPN_PROTOCOL, listen, security.clone(), None, move |stream, conn| {
            connection::serve_tcp(stream, conn, Arc::clone(&tcp_handlers))
        });
        let handlers = services.handlers;
        builder.listen_quic(ALPN_PROTOCOL, listen, security, move |quic, conn| {
            connection::serve_quic(quic, conn, Arc::clone(&handlers))
        });
    }
}

fn add_admin_routes(routes: &mut Routes<'_>, services: &Services) {
    let Services { moderation, users, approvals, usage, .. } = services;
    let (hidden_path, item_path) = ("/admin/v1/mosaic/hidden", "/admin/v1/mosaic/hidden/{key}");
    routes
        .get(hidden_path, "admin_mosaic", moderation, ModerationService::list_hidden)
        .route(Method::PUT, item_path, "admin_mosaic", moderation, ModerationService::hide)
        .route(Method::DELETE, item_path, "admin_mosaic", moderation, ModerationService::unhide);
    let (users_path, item_path) = ("/admin/v1/mosaic/users", "/admin/v1/mosaic/users/{key}");
    routes
        .get(users_path, "admin_mosaic", users, UserService::list_users)
        .route(Method::PUT, item_path, "admin_mosaic", users, UserService::add_user)
        .route(Method::DELETE, item_path, "admin_mosaic", users, UserService::remove_user);
    let unapproved_path = "/admin/v1/mosaic/unapproved";
    let approve_path = "/admin/v1/mosaic/unapproved/{key}/approve";
    let decline_path = "/admin/v1/mosaic/unapproved/{key}/decline";
    routes
        .get(
            "/admin/v1/mosaic/log",
            "admin_mosaic",
            moderation,
            ModerationService::list_moderation_log,
        )
        .get(unapproved_path, "admin_mosaic", approvals, ApprovalQueue::list_unapproved)
        .route(Method::POST, approve_path, "admin_mosaic", approvals, ApprovalQueue::approve)
        .route(Method::POST, decline_path, "admin_mosaic", approvals, ApprovalQueue::decline);
    routes.get("/admin/v1/mosaic/usage", "admin_mosaic", usage, UsageService::list_usage).post(
        "/admin/v1/mosaic/prune",
        "admin_mosaic",
        usage,
        UsageService::prune,
    );
}

/// Starts the background tasks, which run until the server stops.
fn spawn_tasks(
    context: &FrontendContext,
    config: &MosaicConfig,
    services: &Services,
    key_ready: CancellationToken,
) {
    let tasks = &context.tasks;
    if services.publisher.is_enabled() {
        tasks.spawn_restarting("dht-publisher", Arc::clone(&services.publisher), |dht| dht.run());
    }
    tasks.spawn_critical("mosaic-key", load_server_key(Arc::clone(&services.identity), key_ready));
    let storage = Arc::clone(&services.storage);
    let state = (Arc::clone(&storage), context.cluster.alarms.clone());
    tasks.spawn_restarting("mosaic-disk", state, |(storage, alarms)| storage.monitor_disk(alarms));
    context.watch_entity("mosaic-anonymous-gauge", ledger_entity(), move || {
        let storage = Arc::clone(&storage);
        async move { storage.update_anonymous_gauge().await }
    });
    if config.inbox == InboxPolicy::Moderated {
        let approvals = Arc::clone(&services.approvals);
        tasks.spawn_restarting("mosaic-unapproved-gauge", approvals, |approvals| {
            approvals.run_unapproved_gauge()
        });
    }
    let blocklist = Arc::clone(&services.blocklist);
    context.watch_entity("mosaic-blocklist", moderation_entity(), move || {
        let blocklist = Arc::clone(&blocklist);
        async move { blocklist.reload().await }
    });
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
async fn load_server_key(identity: Arc<ServerIdentity>, key_ready: CancellationToken) {
    while identity.load_or_create().await.is_err() {
        tokio::time::sleep(KEY_RETRY_INTERVAL).await;
    }
    key_ready.cancel();
}

/// The information that clients need to connect to this server.
struct ServerInfo {
    identity: Arc<ServerIdentity>,
    urls: Vec<String>,
}

impl ServerInfo {
    /// Handles `GET /api/v1/mosaic`, which returns the server's public key and URLs.
    async fn get(&self, _: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let key = self.identity.load_or_create().await?.to_string();
        Ok(json_response(StatusCode::OK, &json!({ "server_key": key, "urls": self.urls })))
    }
}
