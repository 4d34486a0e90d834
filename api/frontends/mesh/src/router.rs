//! Creates the services that handle HTTP requests, and registers their routes.

use std::sync::Arc;

use heliograph_mesh_wire::api::{SendRequest, WebhookEvent};
use heliograph_server::{Port, RateLimiter, Routes, Security, ServerBuilder};
use tokio::sync::Semaphore;
use utoipa::{
    OpenApi, ToSchema as _,
    openapi::{
        AllOfBuilder, ObjectBuilder,
        schema::AnyOfBuilder,
        security::{HttpAuthScheme, HttpBuilder, SecurityScheme},
    },
};
use utoipa_axum::{router::OpenApiRouter, routes};

use crate::{
    accounts::{self, SignInService},
    auth::{SECURITY_SCHEME, TokenAuthenticator},
    billing::{self, BillingService, BtcPayClient},
    blocks,
    config::MeshConfig,
    gateways::{self, GatewayService},
    messages,
    nodes::{self, directory::Directory},
    plans, posts, push,
    services::Services,
    weather, webhooks,
};

/// The parts of the OpenAPI document that belong to no route.
#[derive(OpenApi)]
#[openapi(
    tags((name = "Mesh", description = "Messages between web users and Meshtastic radios")),
    components(schemas(WebhookEvent)),
)]
struct MeshApi;

/// The state of the HTTP handlers.
pub(crate) struct HttpServices {
    shared: Arc<Services>,
    auth: Arc<TokenAuthenticator>,
    sign_in: Arc<SignInService>,
    pub(crate) billing: Arc<BillingService>,
    gateways: Arc<GatewayService>,
}

impl HttpServices {
    pub(crate) fn new(config: &MeshConfig, shared: &Arc<Services>) -> Self {
        let (cluster, issuers) = (&shared.cluster, shared.accounts.external_issuers.clone());
        let auth = Arc::new(TokenAuthenticator::new(cluster.clone(), issuers));
        let sign_in = SignInService::new(cluster.clone(), auth.clone(), config.public_host());
        let billing = Arc::new(BillingService {
            cluster: cluster.clone(),
            plans: shared.plans.clone(),
            btcpay: config.billing.clone().map(BtcPayClient::new),
            public_url: config.public_url.clone(),
            poll_permits: Semaphore::new(billing::routes::MAX_POLLS),
            invoice_limiter: RateLimiter::new(),
        });
        let gateways = Arc::new(GatewayService {
            cluster: cluster.clone(),
            host: config.public_host().unwrap_or_else(|| config.default_host.clone()),
            port: config.listen.port(),
            uses_tls: !matches!(config.security, Security::Plaintext),
            channels: shared.channels.clone(),
        });
        Self { shared: shared.clone(), auth, sign_in: Arc::new(sign_in), billing, gateways }
    }

    /// Registers the routes of the client port and of the admin port.
    pub(crate) fn register(&self, builder: &mut ServerBuilder<'_>) {
        let mut api = MeshApi::openapi();
        let scheme = HttpBuilder::new()
            .scheme(HttpAuthScheme::Bearer)
            .description(Some("The access token from POST /api/v1/mesh/auth/token."));
        let components = api.components.get_or_insert_default();
        components.add_security_scheme(SECURITY_SCHEME, SecurityScheme::Http(scheme.build()));
        let mut routes = builder.routes(Port::Client);
        routes.describe(api);
        self.add_account_routes(&mut routes);
        self.add_plan_routes(&mut routes);
        self.add_message_routes(&mut routes);
        self.add_admin_routes(&mut builder.routes(Port::Admin));
    }

    /// Adds the routes for sign-in and for an account's settings.
    fn add_account_routes(&self, routes: &mut Routes<'_>) {
        use accounts::{routes::*, sign_in::*};
        use blocks::*;
        use push::*;
        use webhooks::routes::*;

        let Self { auth, sign_in, shared, .. } = self;
        let Services { cluster, push, .. } = &**shared;
        routes
            .add("mesh_challenge", sign_in, routes!(get_challenge))
            .add("mesh_token", sign_in, routes!(create_token))
            .add("mesh_account", shared, auth.protect(routes!(get_account, delete_account)))
            .add("mesh_account", shared, auth.protect(routes!(set_account_node)))
            .add("mesh_packet_ids", shared, auth.protect(routes!(allocate_packet_ids)))
            .add("mesh_blocks", cluster, auth.protect(routes!(list_blocks, block_node)))
            .add("mesh_blocks", cluster, auth.protect(routes!(unblock_node)))
            .add(
                "mesh_push",
                push,
                auth.protect(routes!(
                    get_push_key,
                    set_push_subscription,
                    delete_push_subscription
                )),
            )
            .add("mesh_webhooks", shared, auth.protect(routes!(list_webhooks, add_webhook)))
            .add("mesh_webhooks", shared, auth.protect(routes!(remove_webhook)))
            .add("mesh_webhooks", shared, auth.protect(routes!(replay_webhook)));
    }

    /// Adds the routes for plans and payments.
    fn add_plan_routes(&self, routes: &mut Routes<'_>) {
        use accounts::allowlist_routes::*;
        use billing::{order_routes::*, routes::*};
        use plans::routes::*;

        let Self { auth, shared, billing, .. } = self;
        routes
            .add("mesh_account", shared, auth.protect(routes!(add_allowed_node)))
            .add("mesh_account", shared, auth.protect(routes!(remove_allowed_node)))
            .add("mesh_plans", shared, routes!(list_plans))
            .add("mesh_plans", shared, auth.protect(routes!(list_members, add_member)))
            .add("mesh_plans", shared, auth.protect(routes!(remove_member)))
            .add("mesh_plans", shared, auth.protect(routes!(set_plan_owner)))
            .add("mesh_plans", billing, auth.protect(routes!(get_subscription)))
            .add("mesh_billing", billing, auth.protect(routes!(list_own_orders, create_order)))
            .add("mesh_billing", billing, auth.protect(routes!(get_order, cancel_order)))
            .add("mesh_webhook", billing, routes!(on_btcpay_webhook));
    }

    /// Adds the routes for radios, messages and channels.
    fn add_message_routes(&self, routes: &mut Routes<'_>) {
        use messages::{feed_routes::*, routes::*};
        use nodes::routes::*;
        use posts::routes::*;

        let Self { auth, shared, .. } = self;
        let cluster = &shared.cluster;
        let radios = Directory::new(cluster.clone(), "mesh_radio_pages", read_public_radio);
        let stations = Directory::new(cluster.clone(), "mesh_weather_pages", weather::read_station);
        let (radios, stations) = (&Arc::new(radios), &Arc::new(stations));
        let send = OpenApiRouter::default()
            .routes(auth.protect(routes!(send_message)))
            .routes(auth.protect(routes!(send_bulk)));
        routes
            .merge("mesh_send", require_message_content(send.with_state(shared.clone())))
            .add("mesh_message", shared, auth.protect(routes!(get_message, delete_message)))
            .add("mesh_nodes", radios, auth.protect(routes!(list_nodes)))
            .add("mesh_nodes", cluster, auth.protect(routes!(get_node)))
            .add("mesh_nodes", stations, auth.protect(routes!(weather::list_weather_stations)))
            .add("mesh_nodes", cluster, auth.protect(routes!(nodes::key_routes::accept_key)))
            .add("mesh_changes", shared, auth.protect(routes!(list_changes)))
            .add("mesh_changes", shared, auth.protect(routes!(list_inbox)))
            .add("mesh_stream", shared, auth.protect(routes!(stream_changes)))
            .add("mesh_talks", shared, auth.protect(routes!(list_conversations)))
            .add("mesh_talks", shared, auth.protect(routes!(get_conversation, delete_conversation)))
            .add("mesh_channels", shared, auth.protect(routes!(list_channels)))
            .add("mesh_channels", shared, auth.protect(routes!(list_posts, create_post)));
    }

    fn add_admin_routes(&self, routes: &mut Routes<'_>) {
        use accounts::suspension_routes::*;
        use gateways::routes::*;
        use nodes::key_routes::*;

        const NAME: &str = "admin_mesh";
        routes
            .add(NAME, &self.gateways, routes!(list_gateways, add_gateway))
            .add(NAME, &self.gateways, routes!(get_gateway, remove_gateway))
            .add(NAME, &self.gateways, routes!(admit_gateway))
            .add(NAME, &self.gateways, routes!(set_gateway_paused))
            .add(NAME, &self.shared.cluster, routes!(forget_key, replace_key))
            .add(NAME, &self.shared.cluster, routes!(accounts::prune::prune_accounts))
            .add(NAME, &self.shared, routes!(suspend_account, unsuspend_account))
            .add(NAME, &self.shared, routes!(list_suspensions))
            .add(NAME, &self.shared, routes!(find_accounts))
            .add(NAME, &self.billing, routes!(billing::routes::list_orders))
            .add(NAME, &self.shared, routes!(webhooks::routes::list_failing_webhooks))
            .add(NAME, &self.shared, routes!(plans::routes::grant_plan))
            .add(NAME, &self.shared, routes!(plans::routes::refund_messages))
            .add(NAME, &self.shared, routes!(messages::routes::admin_get_message));
    }
}

/// Adds the rule that a [`SendRequest`] has `sealed` or `text`, which its derived schema cannot
/// express.
fn require_message_content(mut router: OpenApiRouter) -> OpenApiRouter {
    let schemas = &mut router.get_openapi_mut().components.get_or_insert_default().schemas;
    let schema = schemas.get_mut(&*SendRequest::name()).expect("the routes accept a SendRequest");
    let requires = |field| ObjectBuilder::new().required(field);
    let content = AnyOfBuilder::new().item(requires("sealed")).item(requires("text"));
    *schema = AllOfBuilder::new().item(schema.clone()).item(content).into();
    router
}
