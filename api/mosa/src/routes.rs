//! HTTP and WebSocket routes of the MOSA frontend.

use std::sync::Arc;

use heliograph_cluster_api::entities::{EntityHandler, NoopHandler};
use heliograph_server::{Frontend, FrontendContext, Port, Routes, ServerBuilder};
use http::Method;

use crate::{
    JSON_SUBPROTOCOL, MSGPACK_SUBPROTOCOL,
    auth::{challenge, confusables, invitations, registration_limit, takeover_requests},
    config::{MosaConfig, MosaConfigError},
    devices::{links, push},
    files,
    gateway::Gateway,
    metrics, socket,
};

/// The MOSA frontend, which registers its routes and entity handlers with the server.
#[derive(Debug)]
pub struct MosaFrontend(MosaConfig);

impl MosaFrontend {
    /// Creates the frontend with the given configuration.
    ///
    /// # Errors
    /// Returns a [`MosaConfigError`] if a configured URL is invalid.
    pub fn new(config: MosaConfig) -> Result<Self, MosaConfigError> {
        config.validate()?;
        Ok(Self(config))
    }
}

impl Frontend for MosaFrontend {
    fn name(&self) -> &'static str {
        "mosa"
    }

    fn entity_handlers(&self) -> Vec<Arc<dyn EntityHandler>> {
        vec![
            Arc::new(registration_limit::RegistrationLimiter),
            Arc::new(invitations::InvitationHandler),
            Arc::new(invitations::InvitationListHandler),
            Arc::new(files::UnregisteredQuota),
            Arc::new(files::FileHandler),
            Arc::new(files::FileUsageHandler),
            Arc::new(files::SenderUploadsHandler),
            Arc::new(files::SenderListHandler),
            Arc::new(challenge::UsedChallengeHandler),
            Arc::new(takeover_requests::TakeoverListHandler),
            Arc::new(links::LinkOfferHandler),
            Arc::new(NoopHandler(push::PUSH_SUBSCRIPTION_KIND)),
            Arc::new(NoopHandler(heliograph_push::VAPID_KEY)),
            Arc::new(NoopHandler(confusables::SKELETON_KIND)),
        ]
    }

    fn register(self: Box<Self>, context: &FrontendContext, builder: &mut ServerBuilder<'_>) {
        builder.register_metrics(metrics::METRICS);
        builder.add_openapi(include_str!("../openapi/devices.json"));
        builder.add_openapi(include_str!("../openapi/messages.json"));
        builder.add_openapi(include_str!("../openapi/schemas.json"));
        let websocket = self.0.socket.websocket.clone();
        let gateway = Arc::new(Gateway::new(self.0, context));
        gateway.watch_entity_lists(context);
        context.spawn(Arc::clone(&gateway).run_push_notifier());
        context.spawn(Arc::clone(&gateway).watch_bandwidth_policy());
        let mut clients = builder.routes(Port::Client);
        // Every route is also served under the invitation URL, which invited users enter as the
        // gateway address.
        for base in ["", "/invited/{invite}"] {
            let api_path = |path: &str| format!("{base}/api/v1{path}");
            clients
                .get(&api_path("/gateway/status"), "status", &gateway, Gateway::get_status)
                .post(&api_path("/auth/register"), "register", &gateway, Gateway::register)
                .get(&api_path("/auth/challenge"), "challenge", &gateway, Gateway::get_challenge)
                .post(&api_path("/auth/rotate"), "rotate", &gateway, Gateway::rotate_key)
                .post(&api_path("/auth/revoke"), "revoke", &gateway, Gateway::revoke_keys)
                .post(&api_path("/messages/send"), "send", &gateway, Gateway::send_message)
                .get(
                    &api_path("/messages/receive/{user}"),
                    "receive",
                    &gateway,
                    Gateway::receive_messages,
                )
                .get(&api_path("/messages/stream"), "stream", &gateway, Gateway::stream_messages)
                .post(
                    &api_path("/messages/acknowledge"),
                    "acknowledge",
                    &gateway,
                    Gateway::acknowledge_messages,
                )
                .get(
                    &api_path("/messages/{message}/status"),
                    "message",
                    &gateway,
                    Gateway::get_message_status,
                )
                .route(
                    Method::DELETE,
                    &api_path("/messages/{message}"),
                    "message",
                    &gateway,
                    Gateway::cancel_message,
                )
                .get(&api_path("/contacts/{device}"), "contacts", &gateway, Gateway::get_contact)
                .route(
                    Method::PUT,
                    &api_path("/contacts/{device}"),
                    "contacts",
                    &gateway,
                    Gateway::set_contact,
                )
                .route(
                    Method::DELETE,
                    &api_path("/contacts/{device}"),
                    "contacts",
                    &gateway,
                    Gateway::delete_contact,
                )
                .route(
                    Method::GET,
                    &api_path("/push"),
                    "push",
                    &gateway,
                    Gateway::get_push_subscription,
                )
                .route(
                    Method::PUT,
                    &api_path("/push"),
                    "push",
                    &gateway,
                    Gateway::set_push_subscription,
                )
                .route(
                    Method::DELETE,
                    &api_path("/push"),
                    "push",
                    &gateway,
                    Gateway::delete_push_subscription,
                )
                .post(&api_path("/files/send"), "file_send", &gateway, Gateway::upload_file)
                .post(&api_path("/files/chunk"), "file_chunk", &gateway, Gateway::upload_chunk)
                .get(&api_path("/files/{file}"), "file", &gateway, Gateway::download_file);
            add_link_and_recovery_routes(&mut clients, api_path, &gateway);
            let (path, config) = (format!("{base}/ws"), websocket.clone());
            clients
                .websocket(&path, JSON_SUBPROTOCOL, config.clone(), &gateway, socket::accept_json)
                .websocket(&path, MSGPACK_SUBPROTOCOL, config, &gateway, socket::accept_msgpack);
        }
        add_admin_routes(builder, &gateway);
    }
}

/// Adds the routes for linking devices and for setting a recovery code.
fn add_link_and_recovery_routes(
    routes: &mut Routes<'_>,
    api_path: impl Fn(&str) -> String,
    gateway: &Arc<Gateway>,
) {
    routes
        .post(&api_path("/devices/link"), "link", gateway, Gateway::link_device)
        .get(&api_path("/devices/link"), "link", gateway, Gateway::list_links)
        .route(
            Method::DELETE,
            &api_path("/devices/link/{device}"),
            "link",
            gateway,
            Gateway::unlink_device,
        )
        .route(
            Method::PUT,
            &api_path("/auth/recovery"),
            "recovery",
            gateway,
            Gateway::set_recovery_code,
        );
}

fn add_admin_routes(builder: &mut ServerBuilder<'_>, gateway: &Arc<Gateway>) {
    builder
        .routes(Port::Admin)
        .get("/admin/v1/invitations", "admin_invitations", gateway, Gateway::list_invitations)
        .post("/admin/v1/invitations", "admin_invitations", gateway, Gateway::create_invitation)
        .route(
            Method::DELETE,
            "/admin/v1/invitations/{id}",
            "admin_invitation",
            gateway,
            Gateway::revoke_invitation,
        )
        .get("/admin/v1/devices", "admin_devices", gateway, Gateway::list_devices)
        .get("/admin/v1/devices/by-id/{device}", "admin_device", gateway, Gateway::get_device)
        .post("/admin/v1/devices/ban", "admin_ban", gateway, Gateway::ban_device)
        .post("/admin/v1/devices/import", "admin_import", gateway, Gateway::import_devices)
        .get("/admin/v1/devices/waiting", "admin_waiting", gateway, Gateway::list_takeover_requests)
        .post("/admin/v1/devices/release", "admin_release", gateway, Gateway::release_device);
}
