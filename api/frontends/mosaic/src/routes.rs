//! Registers the Mosaic frontend's routes, listeners and background tasks.

use std::{sync::Arc, time::Duration};

use axum::extract::State;
use heliograph_cluster_api::entities::{EntityHandler, OnDeletion};
use heliograph_mosaic_wire::api::MosaicServerInfo;
use heliograph_server::{
    Frontend, FrontendContext, Json, Port, Problem, Routes, Security, ServerBuilder, codes,
};
use heliograph_websocket::WebSocketConfig;
use tokio_util::sync::CancellationToken;
use utoipa::OpenApi;
use utoipa_axum::routes;

use crate::{
    admin_api::TAG,
    anonymous_lease::{LEDGER_HANDLER, ledger_entity},
    blobs::rows::BLOB_HANDLER,
    blocklist::rows::{MODERATION, moderation_entity},
    config::MosaicConfig,
    dht::{DHT_PUBLICATIONS, prune_publications},
    home_page::{self, ServerInfo},
    html,
    identity::ServerIdentity,
    metrics::METRICS,
    moderation::{approval, routes as moderation},
    net::{connection, websocket},
    publishing_policy::{self, USERS},
    records::{AUTHOR_HANDLER, INBOX_HANDLER, TAG_HANDLER},
    services::Services,
    usage_routes::{self, UsageService},
    write_services::WriteServices,
};

/// The ALPN protocol id of Mosaic.
const ALPN_PROTOCOL: &str = "mosaic";
/// Delay between attempts to load the server key from the cluster.
const KEY_RETRY_INTERVAL: Duration = Duration::from_millis(200);

#[derive(OpenApi)]
#[openapi(tags((
    name = TAG,
    description = "Discovery for Mosaic servers. Records are exchanged over the Mosaic protocol, \
                   not over this API."
)))]
struct ClientDocument;

#[derive(OpenApi)]
#[openapi(tags((name = TAG, description = "Users, moderation and storage of the Mosaic server.")))]
struct AdminDocument;

/// The frontend that serves the Mosaic protocol.
#[derive(Debug)]
pub struct MosaicFrontend(pub MosaicConfig);

impl Frontend for MosaicFrontend {
    fn name(&self) -> &'static str {
        "mosaic"
    }

    fn entity_handlers(&self) -> Vec<EntityHandler> {
        entity_handlers()
    }

    fn register(self: Box<Self>, context: &FrontendContext, builder: &mut ServerBuilder<'_>) {
        METRICS.register();
        let services = Arc::new(Services::new(&self.0, &context.tasks, context.cluster.clone()));
        let (stores, identity) = (&services.stores, &services.stores.identity);
        let key_ready = CancellationToken::new();
        let security = Security::SelfSigned(Arc::clone(identity) as _, key_ready.clone());
        spawn_tasks(context, &services, key_ready);

        let info = Arc::new(ServerInfo { identity: Arc::clone(identity), urls: self.0.urls });
        let config = WebSocketConfig::default();
        builder
            .routes(Port::Client)
            .describe(ClientDocument::openapi())
            .add("mosaic", &info, routes!(get_mosaic_server))
            .page("/mosaic", "mosaic_page", &info, home_page::serve)
            .page("/mosaic/{key}", "mosaic_page", stores, html::serve_page)
            .page("/mosaic/style.css", "mosaic_page", &(), html::serve_stylesheet)
            .websocket(
                websocket::PATH,
                websocket::SUBPROTOCOL,
                config,
                &services,
                websocket::accept,
            );
        add_admin_routes(&mut builder.routes(Port::Admin), &services);

        let (listen, tcp_services) = (self.0.listen, Arc::clone(&services));
        builder.listen(ALPN_PROTOCOL, listen, security.clone(), None, move |stream, conn| {
            connection::serve_tcp(stream, conn, Arc::clone(&tcp_services))
        });
        builder.listen_quic(ALPN_PROTOCOL, listen, security, move |quic, conn| {
            connection::serve_quic(quic, conn, Arc::clone(&services))
        });
    }
}

fn add_admin_routes(routes: &mut Routes<'_>, services: &Services) {
    let (stores, users) = (&services.stores, &services.writes.users);
    let usage = &Arc::new(UsageService { stores: Arc::clone(stores), users: Arc::clone(users) });
    let name = "admin_mosaic";
    routes
        .describe(AdminDocument::openapi())
        .add(name, stores, routes!(moderation::list_hidden_mosaic_data))
        .add(name, stores, routes!(moderation::hide_mosaic_data, moderation::unhide_mosaic_data))
        .add(name, stores, routes!(moderation::list_mosaic_moderation_log))
        .add(name, users, routes!(publishing_policy::list_mosaic_users))
        .add(
            name,
            users,
            routes!(publishing_policy::add_mosaic_user, publishing_policy::remove_mosaic_user),
        )
        .add(name, stores, routes!(approval::list_unapproved_mosaic_records))
        .add(name, stores, routes!(approval::approve_mosaic_record))
        .add(name, stores, routes!(approval::decline_mosaic_record))
        .add(name, usage, routes!(usage_routes::get_mosaic_usage))
        .add(name, usage, routes!(usage_routes::prune_mosaic_data));
}

/// Starts the background tasks, which run until the server stops.
fn spawn_tasks(context: &FrontendContext, services: &Services, key_ready: CancellationToken) {
    let tasks = &context.tasks;
    let WriteServices { publisher, storage, stores, .. } = &services.writes;
    if publisher.dht.is_enabled() {
        tasks.spawn_restarting("dht-publisher", Arc::clone(publisher), |dht| dht.run());
    }
    tasks.spawn_critical("mosaic-key", load_server_key(Arc::clone(&stores.identity), key_ready));
    let (storage, stores) = (Arc::clone(storage), Arc::clone(stores));
    let state = (Arc::clone(&storage), context.cluster.alarms.clone());
    tasks.spawn_restarting("mosaic-disk", state, |(storage, alarms)| storage.monitor_disk(alarms));
    context.watch_entity("mosaic-anonymous-gauge", ledger_entity(), move || {
        let storage = Arc::clone(&storage);
        async move { storage.update_anonymous_gauge().await }
    });
    let gauge = approval::run_unapproved_gauge;
    tasks.spawn_restarting("mosaic-unapproved-gauge", Arc::clone(&stores), gauge);
    context.watch_entity("mosaic-blocklist", moderation_entity(), move || {
        let stores = Arc::clone(&stores);
        async move { stores.blocklist.reload().await }
    });
}

/// Returns the handlers for Mosaic's entity kinds. Every node needs them, even if the Mosaic
/// frontend is disabled.
pub fn entity_handlers() -> Vec<EntityHandler> {
    let operator_rows = OnDeletion::Keep("Only operators add rows");
    let publications = OnDeletion::Run(prune_publications);
    vec![
        AUTHOR_HANDLER,
        TAG_HANDLER,
        INBOX_HANDLER,
        EntityHandler::without_messages(MODERATION, "Mosaic moderation entries", operator_rows),
        BLOB_HANDLER,
        LEDGER_HANDLER,
        EntityHandler::without_messages(USERS, "Mosaic users", operator_rows),
        EntityHandler::without_messages(DHT_PUBLICATIONS, "Mosaic DHT publications", publications),
    ]
}

/// Retries until the server key is loaded, then signals `key_ready`. Clients cannot connect before
/// that.
async fn load_server_key(identity: Arc<ServerIdentity>, key_ready: CancellationToken) {
    while identity.public_key().is_err() {
        tokio::time::sleep(KEY_RETRY_INTERVAL).await;
    }
    key_ready.cancel();
}

/// Get the cluster's Mosaic server key and URLs
#[utoipa::path(
    get, path = "/api/v1/mosaic", tag = TAG,
    responses(
        (status = 200, description = "The server's key and URLs.", body = MosaicServerInfo),
        codes::UNAVAILABLE,
    ),
)]
async fn get_mosaic_server(
    State(info): State<Arc<ServerInfo>>,
) -> Result<Json<MosaicServerInfo>, Problem> {
    let server_key = info.identity.public_key()?.to_string();
    Ok(Json(MosaicServerInfo { server_key, urls: info.urls.clone() }))
}
