//! HTTP and WebSocket routes of the MOSA frontend.

use std::sync::Arc;

use heliograph_cluster_api::entities::{EntityHandler, NoopHandler};
use heliograph_server::{Frontend, FrontendContext, Port, Routes, ServerBuilder};
use http::Method;

use crate::{
    JSON_SUBPROTOCOL, MSGPACK_SUBPROTOCOL,
    admin::{devices::DeviceAdminService, import::ImportService},
    auth::{
        challenge::{self, ChallengeService},
        confusables,
        invitations::{self, InvitationService},
        recovery_codes::RecoveryService,
        registration::RegistrationService,
        registration_limit,
        takeover_requests::{self, TakeoverService},
    },
    config::{MosaConfig, MosaConfigError},
    devices::{
        api_keys::ApiKeyService,
        contacts::ContactService,
        links::{self, LinkService},
        push::{self, PushService},
    },
    files::{self, DownloadService, UploadService},
    messages::routes::MessageService,
    metrics,
    services::Services,
    socket::{SseService, accept_json, accept_msgpack},
    status::StatusService,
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
            Arc::new(registration_limit::RegistrationLimitHandler),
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
        let services = Services::start(&self.0, context);
        let (sockets, websocket) = (&services.sockets, &self.0.socket.websocket);

        let mut clients = builder.routes(Port::Client);
        // Register every route twice: at the root, and under `/invited/{invite}`. Invited users
        // enter their whole invitation URL as the gateway address, so their requests have that
        // prefix.
        for base in ["", "/invited/{invite}"] {
            let api_path = |path: &str| format!("{base}/api/v1{path}");
            add_auth_routes(&mut clients, api_path, &services);
            add_message_routes(&mut clients, api_path, &services);
            add_device_routes(&mut clients, api_path, &services);
            let path = format!("{base}/ws");
            clients
                .websocket(&path, JSON_SUBPROTOCOL, websocket.clone(), sockets, accept_json)
                .websocket(&path, MSGPACK_SUBPROTOCOL, websocket.clone(), sockets, accept_msgpack);
        }
        add_admin_routes(&mut builder.routes(Port::Admin), &services);
    }
}

/// Adds the status route and the routes under `/auth`.
fn add_auth_routes(
    routes: &mut Routes<'_>,
    api_path: impl Fn(&str) -> String,
    services: &Services,
) {
    let Services { status, registration, challenges, api_keys, recovery, .. } = services;
    routes
        .get(&api_path("/gateway/status"), "status", status, StatusService::get_status)
        .post(&api_path("/auth/register"), "register", registration, RegistrationService::register)
        .get(&api_path("/auth/challenge"), "challenge", challenges, ChallengeService::get_challenge)
        .post(&api_path("/auth/rotate"), "rotate", api_keys, ApiKeyService::rotate_key)
        .post(&api_path("/auth/revoke"), "revoke", api_keys, ApiKeyService::revoke_keys)
        .route(
            Method::PUT,
            &api_path("/auth/recovery"),
            "recovery",
            recovery,
            RecoveryService::set_recovery_code,
        );
}

/// Adds the routes for messages and files.
fn add_message_routes(
    routes: &mut Routes<'_>,
    api_path: impl Fn(&str) -> String,
    services: &Services,
) {
    let Services { messages, sse, uploads, downloads, .. } = services;
    routes
        .post(&api_path("/messages/send"), "send", messages, MessageService::send_message)
        .get(
            &api_path("/messages/receive/{user}"),
            "receive",
            messages,
            MessageService::receive_messages,
        )
        .get(&api_path("/messages/stream"), "stream", sse, SseService::stream_messages)
        .post(
            &api_path("/messages/acknowledge"),
            "acknowledge",
            messages,
            MessageService::acknowledge_messages,
        )
        .get(
            &api_path("/messages/{message}/status"),
            "message",
            messages,
            MessageService::get_message_status,
        )
        .route(
            Method::DELETE,
            &api_path("/messages/{message}"),
            "message",
            messages,
            MessageService::cancel_message,
        )
        .post(&api_path("/files/send"), "file_send", uploads, UploadService::upload_file)
        .post(&api_path("/files/chunk"), "file_chunk", uploads, UploadService::upload_chunk)
        .get(&api_path("/files/{file}"), "file", downloads, DownloadService::download_file);
}

/// Adds the routes for contacts, push subscriptions and linked devices.
fn add_device_routes(
    routes: &mut Routes<'_>,
    api_path: impl Fn(&str) -> String,
    services: &Services,
) {
    let Services { contacts, push, links, .. } = services;
    routes
        .get(&api_path("/contacts/{device}"), "contacts", contacts, ContactService::get_contact)
        .route(
            Method::PUT,
            &api_path("/contacts/{device}"),
            "contacts",
            contacts,
            ContactService::set_contact,
        )
        .route(
            Method::DELETE,
            &api_path("/contacts/{device}"),
            "contacts",
            contacts,
            ContactService::delete_contact,
        )
        .route(Method::GET, &api_path("/push"), "push", push, PushService::get_push_subscription)
        .route(Method::PUT, &api_path("/push"), "push", push, PushService::set_push_subscription)
        .route(
            Method::DELETE,
            &api_path("/push"),
            "push",
            push,
            PushService::delete_push_subscription,
        )
        .post(&api_path("/devices/link"), "link", links, LinkService::link_device)
        .get(&api_path("/devices/link"), "link", links, LinkService::list_links)
        .route(
            Method::DELETE,
            &api_path("/devices/link/{device}"),
            "link",
            links,
            LinkService::unlink_device,
        );
}

/// Adds the routes for operators.
fn add_admin_routes(routes: &mut Routes<'_>, services: &Services) {
    let Services { invitations, device_admin, imports, takeovers, .. } = services;
    routes
        .get(
            "/admin/v1/invitations",
            "admin_invitations",
            invitations,
            InvitationService::list_invitations,
        )
        .post(
            "/admin/v1/invitations",
            "admin_invitations",
            invitations,
            InvitationService::create_invitation,
        )
        .route(
            Method::DELETE,
            "/admin/v1/invitations/{id}",
            "admin_invitation",
            invitations,
            InvitationService::revoke_invitation,
        )
        .get("/admin/v1/devices", "admin_devices", device_admin, DeviceAdminService::list_devices)
        .get(
            "/admin/v1/devices/by-id/{device}",
            "admin_device",
            device_admin,
            DeviceAdminService::get_device,
        )
        .post("/admin/v1/devices/ban", "admin_ban", device_admin, DeviceAdminService::ban_device)
        .post("/admin/v1/devices/import", "admin_import", imports, ImportService::import_devices)
        .get(
            "/admin/v1/devices/waiting",
            "admin_waiting",
            takeovers,
            TakeoverService::list_takeover_requests,
        )
        .post(
            "/admin/v1/devices/release",
            "admin_release",
            takeovers,
            TakeoverService::release_device,
        );
}
