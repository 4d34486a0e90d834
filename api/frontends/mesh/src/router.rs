//! Creates the services that handle HTTP requests, and registers their routes.

use std::sync::Arc;

use heliograph_egress::{Dependency, EgressClient, EgressPolicy};
use heliograph_mesh_wire::api::{SendRequest, WebhookEvent};
use heliograph_server::{DrainController, Port, Routes, Security, ServerBuilder};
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
    accounts::{self, AccountService, SignInService},
    auth::{AccountResolver, ExternalIssuers, SECURITY_SCHEME, TokenAuthenticator},
    billing::{self, BillingService, BtcPayClient},
    blocks,
    channel_catalog::ChannelCatalog,
    cluster::ClusterClient,
    config::MeshConfig,
    gateways::{self, GatewayService},
    messages::{self, FeedService, MessageService},
    nodes::{self, NodeService},
    plans::{self, PlanCatalog, PlanService},
    posts,
    push::{self, PushNotifier},
    weather::{self, WeatherService},
    webhooks::{self, WebhookService},
    word_filter::WordFilter,
};

/// The parts of the OpenAPI document that belong to no route.
#[derive(OpenApi)]
#[openapi(
    tags((name = "Mesh", description = "Messages between web users and Meshtastic radios")),
    components(schemas(WebhookEvent)),
)]
struct MeshApi;

/// The services that handle HTTP requests.
pub(crate) struct HttpServices {
    cluster: Arc<ClusterClient>,
    auth: Arc<TokenAuthenticator>,
    sign_in: Arc<SignInService>,
    accounts: Arc<AccountService>,
    push: Arc<PushNotifier>,
    plans: Arc<PlanService>,
    pub(crate) billing: Arc<BillingService>,
    nodes: Arc<NodeService>,
    weather: Arc<WeatherService>,
    messages: Arc<MessageService>,
    feed: Arc<FeedService>,
    webhooks: Arc<WebhookService>,
    gateways: Arc<GatewayService>,
}

impl HttpServices {
    pub(crate) fn new(
        config: &MeshConfig,
        cluster: &Arc<ClusterClient>,
        channels: &Arc<ChannelCatalog>,
        plans: &Arc<PlanCatalog>,
        notifier: &Arc<PushNotifier>,
        policy: &EgressPolicy,
        drain: &Arc<DrainController>,
    ) -> Self {
        let external_issuers = Arc::new(ExternalIssuers::new(&config.issuers, policy.clone()));
        let auth = Arc::new(TokenAuthenticator::new(cluster.clone(), external_issuers.clone()));
        let resolver = Arc::new(AccountResolver { cluster: cluster.clone(), external_issuers });
        let word_filter = WordFilter::new(&config.blocked_words, config.spam_filter);
        Self {
            sign_in: Arc::new(SignInService::new(
                cluster.clone(),
                auth.clone(),
                config.public_host(),
            )),
            accounts: Arc::new(AccountService {
                cluster: cluster.clone(),
                word_filter: word_filter.clone(),
            }),
            push: notifier.clone(),
            plans: Arc::new(PlanService {
                cluster: cluster.clone(),
                accounts: resolver.clone(),
                plans: plans.clone(),
                currency: config.billing.as_ref().map(|billing| billing.currency.clone()),
            }),
            billing: Arc::new(BillingService {
                cluster: cluster.clone(),
                plans: plans.clone(),
                btcpay: config.billing.clone().map(BtcPayClient::new),
                public_url: config.public_url.clone(),
            }),
            nodes: Arc::new(NodeService::new(cluster.clone())),
            weather: Arc::new(WeatherService::new(cluster.clone())),
            messages: Arc::new(MessageService {
                cluster: cluster.clone(),
                accounts: resolver,
                plans: plans.clone(),
                word_filter,
                max_hops: config.max_hops,
            }),
            feed: Arc::new(FeedService {
                cluster: cluster.clone(),
                plans: plans.clone(),
                drain: drain.clone(),
            }),
            webhooks: Arc::new(WebhookService {
                cluster: cluster.clone(),
                plans: plans.clone(),
                egress: EgressClient::new(Dependency::Webhooks, policy.clone()),
            }),
            gateways: Arc::new(GatewayService {
                cluster: cluster.clone(),
                host: config.public_host().unwrap_or_else(|| config.default_host.clone()),
                port: config.listen.port(),
                uses_tls: !matches!(config.security, Security::Plaintext),
                channels: channels.clone(),
            }),
            cluster: cluster.clone(),
            auth,
        }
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
        self.add_channel_routes(&mut routes);
        self.add_admin_routes(&mut builder.routes(Port::Admin));
    }

    /// Adds the routes for sign-in and for an account's settings.
    fn add_account_routes(&self, routes: &mut Routes<'_>) {
        use accounts::{routes::*, sign_in::*};
        use blocks::*;
        use push::*;
        use webhooks::routes::*;

        let Self { auth, sign_in, accounts, cluster, push, webhooks, .. } = self;
        routes
            .add("mesh_challenge", sign_in, routes!(get_challenge))
            .add("mesh_token", sign_in, routes!(create_token))
            .add("mesh_account", accounts, auth.protect(routes!(get_account, delete_account)))
            .add("mesh_account", accounts, auth.protect(routes!(set_account_node)))
            .add("mesh_packet_ids", accounts, auth.protect(routes!(allocate_packet_ids)))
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
            .add("mesh_webhooks", webhooks, auth.protect(routes!(list_webhooks, add_webhook)))
            .add("mesh_webhooks", webhooks, auth.protect(routes!(remove_webhook)))
            .add("mesh_webhooks", webhooks, auth.protect(routes!(replay_webhook)));
    }

    /// Adds the routes for plans and payments.
    fn add_plan_routes(&self, routes: &mut Routes<'_>) {
        use billing::routes::*;
        use plans::routes::*;

        let Self { auth, plans, billing, .. } = self;
        routes
            .add("mesh_account", plans, auth.protect(routes!(add_allowed_node)))
            .add("mesh_account", plans, auth.protect(routes!(remove_allowed_node)))
            .add("mesh_plans", plans, routes!(list_plans))
            .add("mesh_plans", plans, auth.protect(routes!(list_members, add_member)))
            .add("mesh_plans", plans, auth.protect(routes!(remove_member)))
            .add("mesh_plans", billing, auth.protect(routes!(get_subscription)))
            .add("mesh_billing", billing, auth.protect(routes!(create_order)))
            .add("mesh_billing", billing, auth.protect(routes!(get_order)))
            .add("mesh_webhook", billing, routes!(on_btcpay_webhook));
    }

    /// Adds the routes for radios and messages.
    fn add_message_routes(&self, routes: &mut Routes<'_>) {
        use messages::{feed_routes::*, routes::*};
        use nodes::routes::*;

        let Self { auth, nodes, messages, feed, .. } = self;
        let send = OpenApiRouter::default()
            .routes(auth.protect(routes!(send_message)))
            .routes(auth.protect(routes!(send_bulk)));
        routes
            .merge("mesh_send", require_message_content(send.with_state(messages.clone())))
            .add("mesh_message", messages, auth.protect(routes!(get_message, delete_message)))
            .add("mesh_nodes", nodes, auth.protect(routes!(list_nodes)))
            .add("mesh_nodes", nodes, auth.protect(routes!(get_node)))
            .add("mesh_nodes", &self.weather, auth.protect(routes!(weather::list_weather_stations)))
            .add("mesh_nodes", &self.cluster, auth.protect(routes!(nodes::key_routes::accept_key)))
            .add("mesh_changes", feed, auth.protect(routes!(list_changes)))
            .add("mesh_changes", feed, auth.protect(routes!(list_inbox)))
            .add("mesh_stream", feed, auth.protect(routes!(stream_changes)))
            .add("mesh_talks", feed, auth.protect(routes!(list_conversations)))
            .add("mesh_talks", feed, auth.protect(routes!(get_conversation, delete_conversation)));
    }

    /// Adds the routes for the channels that are open to web users.
    fn add_channel_routes(&self, routes: &mut Routes<'_>) {
        use posts::routes::*;

        let service = &Arc::new(PostService {
            channels: self.gateways.channels.clone(),
            messages: self.messages.clone(),
            drain: self.feed.drain.clone(),
        });
        routes.add("mesh_channels", service, self.auth.protect(routes!(list_channels))).add(
            "mesh_channels",
            service,
            self.auth.protect(routes!(list_posts, create_post)),
        );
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
            .add(NAME, &self.cluster, routes!(forget_key, replace_key))
            .add(NAME, &self.cluster, routes!(accounts::prune::prune_accounts))
            .add(NAME, &self.plans.accounts, routes!(suspend_account, unsuspend_account))
            .add(NAME, &self.plans.accounts, routes!(list_suspensions))
            .add(NAME, &self.plans.accounts, routes!(find_accounts))
            .add(NAME, &self.billing, routes!(billing::routes::list_orders))
            .add(NAME, &self.webhooks, routes!(webhooks::routes::list_failing_webhooks))
            .add(NAME, &self.plans, routes!(plans::routes::grant_plan))
            .add(NAME, &self.plans, routes!(plans::routes::refund_messages))
            .add(NAME, &self.messages, routes!(messages::routes::admin_get_message));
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
