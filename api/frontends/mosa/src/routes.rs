//! HTTP and WebSocket routes of the MOSA frontend.

use std::sync::Arc;

use heliograph_cluster_api::entities::{EntityHandler, NoopHandler, OnDeletion};
use heliograph_server::{Frontend, FrontendContext, Port, Routes, ServerBuilder};
use utoipa::{
    OpenApi,
    openapi::{
        RefOr, Required,
        security::{HttpAuthScheme, HttpBuilder, SecurityScheme},
    },
};
use utoipa_axum::routes;

use crate::{
    JSON_SUBPROTOCOL, admin,
    auth::{
        challenge, confusables, invitations, recovery_codes, registration, registration_limit,
        takeover_requests,
    },
    config::{MosaConfig, MosaConfigError},
    devices::{api_keys, contacts, push},
    files::{self, download, upload},
    groups, key_package_claims, key_packages, messages, metrics,
    request_checks::Protected,
    services::Services,
    socket::{self, sse},
    status, users,
};

#[derive(OpenApi)]
#[openapi(tags((
    name = "MOSA",
    description = "The gateway for the MOSA messenger. It also serves a WebSocket at /ws with the \
        subprotocol mosa.v1.json.",
)))]
struct ClientApi;

#[derive(OpenApi)]
#[openapi(tags((name = "Devices", description = "MOSA devices and invitations.")))]
struct AdminApi;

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
            Arc::new(groups::GroupHandler),
            Arc::new(files::FileUsageHandler),
            Arc::new(files::SenderUploadsHandler),
            Arc::new(files::SenderListHandler),
            Arc::new(challenge::UsedChallengeHandler),
            Arc::new(takeover_requests::TakeoverListHandler),
            Arc::new(key_packages::KeyPackageHandler),
            Arc::new(NoopHandler(users::USER_KIND, "users", OnDeletion::Run(users::delete_owned))),
            Arc::new(NoopHandler(users::BINDING_KIND, "users", OnDeletion::DeleteWithDevice)),
            Arc::new(NoopHandler(
                push::PUSH_SUBSCRIPTION_KIND,
                "push subscriptions",
                OnDeletion::DeleteWithDevice,
            )),
            Arc::new(NoopHandler(
                heliograph_push::VAPID_KEY,
                "push keys",
                OnDeletion::Keep("No client owns the key"),
            )),
            Arc::new(NoopHandler(
                confusables::SKELETON_KIND,
                "reserved device ids",
                OnDeletion::DeleteWithDevice,
            )),
        ]
    }

    fn register(self: Box<Self>, context: &FrontendContext, builder: &mut ServerBuilder<'_>) {
        builder.register_metrics(metrics::METRICS);
        let services = Services::start(&self.0, context);
        let (sockets, websocket) = (&services.sockets, &self.0.socket.websocket);

        let mut clients = builder.routes(Port::Client);
        // Invited users enter their whole invitation URL as the gateway address, so every route also
        // exists under that prefix.
        clients.describe(client_api()).alias("/invited/{invite}").websocket(
            "/ws",
            JSON_SUBPROTOCOL,
            websocket.clone(),
            sockets,
            socket::accept,
        );
        add_auth_routes(&mut clients, &services);
        add_message_routes(&mut clients, &services);
        add_group_routes(&mut clients, &services);
        add_device_routes(&mut clients, &services);
        add_key_package_routes(&mut clients, &services);
        add_admin_routes(&mut builder.routes(Port::Admin), &services);
    }
}

fn client_api() -> utoipa::openapi::OpenApi {
    let key = HttpBuilder::new()
        .scheme(HttpAuthScheme::Bearer)
        .description(Some("The API key that registration returns."));
    let mut api = ClientApi::openapi();
    api.components
        .get_or_insert_default()
        .add_security_scheme("key", SecurityScheme::Http(key.build()));
    api
}

/// Adds the status route and the routes under `/auth`.
fn add_auth_routes(routes: &mut Routes<'_>, services: &Services) {
    let keys = Protected::new(&services.authorizer, &services.api_keys);
    let recovery = Protected::new(&services.authorizer, &services.recovery);
    // `Option<T>` as a `request_body` would also allow `null`, which the handler rejects.
    let mut revoke = routes!(api_keys::revoke_key);
    for operation in revoke.1.paths.values_mut().filter_map(|path| path.post.as_mut()) {
        if let Some(RefOr::T(body)) = &mut operation.request_body {
            body.required = Some(Required::False);
        }
    }
    routes
        .add("status", &services.status, routes!(status::get_status))
        .add("register", &services.registration, routes!(registration::register))
        .add("challenge", &services.challenges, routes!(challenge::get_challenge))
        .add("rotate", &keys, routes!(api_keys::rotate_key))
        .add("revoke", &keys, revoke)
        .add("delegation", &keys, routes!(api_keys::revoke_delegations))
        .add("recovery", &recovery, routes!(recovery_codes::set_recovery_code));
}

/// Adds the routes for groups.
fn add_group_routes(routes: &mut Routes<'_>, services: &Services) {
    let state = Protected::new(&services.authorizer, &services.groups);
    routes
        .add("group_commit", &state, routes!(groups::routes::commit_to_group))
        .add("group_send", &state, routes!(groups::routes::send_to_group))
        .add("group_ack", &state, routes!(groups::routes::acknowledge_group_log))
        .add("group_read", &state, routes!(groups::routes::read_group_log))
        .add(
            "group_roster",
            &state,
            routes!(groups::routes::read_roster, groups::routes::append_to_roster),
        )
        .add("group_share", &state, routes!(groups::routes::share_group_file))
        .add("group_file", &state, routes!(groups::routes::fetch_group_file));
}

/// Adds the routes for messages and files.
fn add_message_routes(routes: &mut Routes<'_>, services: &Services) {
    let state = Protected::new(&services.authorizer, &services.messages);
    let streams = Protected::new(&services.authorizer, &services.sse);
    let downloads = Protected::new(&services.authorizer, &services.downloads);
    routes
        .add("send", &state, routes!(messages::routes::send_message))
        .add("receive", &state, routes!(messages::routes::receive_messages))
        .add("stream", &streams, routes!(sse::stream_messages))
        .add("acknowledge", &state, routes!(messages::routes::acknowledge_messages))
        .add("message", &state, routes!(messages::routes::get_message_status))
        .add("message", &state, routes!(messages::routes::cancel_message))
        .add("file_send", &services.uploads, routes!(upload::send_file))
        .add("file_chunk", &services.uploads, routes!(upload::send_chunk))
        .add("file", &downloads, routes!(download::fetch_file));
}

/// Adds the routes for contacts and push subscriptions.
fn add_device_routes(routes: &mut Routes<'_>, services: &Services) {
    let contacts = Protected::new(&services.authorizer, &services.contacts);
    let push = Protected::new(&services.authorizer, &services.push);
    routes
        .add(
            "contacts",
            &contacts,
            routes!(contacts::get_policy, contacts::set_policy, contacts::forget_policy),
        )
        .add(
            "contacts",
            &contacts,
            routes!(contacts::get_contact, contacts::set_contact, contacts::forget_contact),
        )
        .add("push", &push, routes!(push::get_push_key, push::set_push, push::end_push));
}

/// Adds the routes for key packages and for users.
fn add_key_package_routes(routes: &mut Routes<'_>, services: &Services) {
    use key_packages::routes as packages;

    let stock = Protected::new(&services.authorizer, &services.key_packages);
    let claims = Protected::new(&services.authorizer, &services.claims);
    let state = Protected::new(&services.authorizer, &services.users);
    routes
        .add(
            "key_packages",
            &stock,
            routes!(packages::publish_key_packages, packages::count_key_packages),
        )
        .add("key_package_claim", &claims, routes!(key_package_claims::claim_key_packages))
        .add("user_devices", &state, routes!(users::routes::put_device_records))
        .add("user_lookup", &state, routes!(users::routes::look_up_users))
        .add(
            "user_backups",
            &state,
            routes!(users::routes::put_backup, users::routes::get_backups),
        );
}

/// Adds the routes for operators.
fn add_admin_routes(routes: &mut Routes<'_>, services: &Services) {
    let Services { invitations: invites, device_admin, imports, takeovers, .. } = services;
    routes
        .describe(AdminApi::openapi())
        .add("admin_invitations", invites, routes!(invitations::routes::list_invitations))
        .add("admin_invitations", invites, routes!(invitations::routes::create_invitation))
        .add("admin_invitation", invites, routes!(invitations::routes::revoke_invitation))
        .add("admin_devices", device_admin, routes!(admin::devices::list_devices))
        .add(
            "admin_device",
            device_admin,
            routes!(admin::devices::get_device, admin::devices::delete_device),
        )
        .add("admin_ban", device_admin, routes!(admin::devices::ban_device))
        .add("admin_delete_group", &services.groups, routes!(groups::routes::delete_group))
        .add("admin_networks", device_admin, routes!(admin::devices::list_networks))
        .add("admin_ban_network", device_admin, routes!(admin::devices::ban_network))
        .add("admin_import", imports, routes!(admin::import::import_devices))
        .add("admin_waiting", takeovers, routes!(takeover_requests::routes::list_takeover_requests))
        .add("admin_release", takeovers, routes!(takeover_requests::routes::approve_takeover));
}
