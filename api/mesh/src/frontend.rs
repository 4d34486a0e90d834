//! Creates the services of the mesh frontend and registers their routes, tasks and listener.

use std::sync::Arc;

use heliograph_cluster_api::entities::{EntityHandler, NoopHandler};
use heliograph_egress::{EgressClient, EgressPolicy};
use heliograph_mesh_wire::Channel;
use heliograph_push::PushClient;
use heliograph_server::{
    DrainController, Frontend, FrontendContext, Port, Routes, Security, ServerBuilder, Subnet,
};
use http::Method;

use crate::{
    accounts::{self, AccountService, SignInService},
    auth::{AccountResolver, ExternalIssuers, TokenAuthenticator},
    billing::{self, BillingService, BtcPayClient},
    blocks::BlocklistService,
    cluster::ClusterClient,
    config::{MeshConfig, MeshConfigError},
    gateway_link::GatewayAuthenticator,
    gateways::{self, GatewayService},
    maintenance::Maintenance,
    messages::{FeedService, MessageService},
    metrics,
    model::account::SECRET_KIND,
    mqtt::{self, SessionRegistry, websocket},
    nodes::{self, NodeService},
    plans::{self, PlanCatalog, PlanService},
    push::{PushNotifier, PushService},
    service_node::ServiceNode,
    webhooks::{self, WebhookDispatcher, WebhookService},
    word_filter::WordFilter,
};

/// The mesh frontend with a validated configuration, ready to be registered with a server.
#[derive(Debug)]
pub struct MeshFrontend(MeshConfig, Channel);

impl MeshFrontend {
    /// Creates the mesh frontend from `config`.
    ///
    /// # Errors
    /// Returns a [`MeshConfigError`] if the channel key or a plan's price is invalid, or if two
    /// plans have the same name.
    pub fn new(config: MeshConfig) -> Result<Self, MeshConfigError> {
        let channel = config.parse_channel()?;
        config.validate_plans()?;
        Ok(Self(config, channel))
    }
}

impl Frontend for MeshFrontend {
    fn name(&self) -> &'static str {
        "mesh"
    }

    fn entity_handlers(&self) -> Vec<Arc<dyn EntityHandler>> {
        entity_handlers()
    }

    fn register(self: Box<Self>, context: &FrontendContext, builder: &mut ServerBuilder<'_>) {
        builder.limit_cpu();
        builder.register_metrics(metrics::METRICS);
        builder.add_openapi(include_str!("../openapi.json"));
        let Self(config, channel) = *self;
        let (listen, security) = (config.listen, config.security.clone());
        let plaintext_networks =
            Subnet::private().into_iter().chain(config.trusted_networks.clone()).collect();
        let mut lease_holder_id = [0; 8];
        context.cluster.env.entropy.fill(&mut lease_holder_id);
        let lease_holder_id = u64::from_le_bytes(lease_holder_id);
        let cluster = Arc::new(ClusterClient {
            entities: context.cluster.entities.clone(),
            env: context.cluster.env.clone(),
            request_timeout: config.request_timeout,
        });
        let networks = config.networks.clone();
        let egress = EgressClient::new(EgressPolicy::new(move |address| {
            networks.iter().any(|network| network.contains(address))
        }));
        let plans = Arc::new(PlanCatalog(config.plans.clone()));
        let push = Arc::new(PushNotifier::new(
            cluster.clone(),
            PushClient::new(egress.clone()),
            config.contact.clone(),
            context.tasks.clone(),
        ));
        let services = HttpServices::new(&config, &cluster, &plans, &push, &egress, &context.drain);

        let billing = config.billing.is_some().then(|| services.billing.clone());
        let maintenance = Maintenance { cluster: cluster.clone(), billing, lease_holder_id };
        context.tasks.spawn_restarting("mesh-maintenance", Arc::new(maintenance), Maintenance::run);
        let dispatcher = WebhookDispatcher {
            cluster: cluster.clone(),
            plans: plans.clone(),
            egress,
            push: push.clone(),
            lease_holder_id,
        };
        context.tasks.spawn_restarting(
            "webhook-dispatcher",
            Arc::new(dispatcher),
            WebhookDispatcher::run,
        );

        let service_node = Arc::new(ServiceNode::new(cluster.clone()));
        let registry = SessionRegistry::new(Arc::new(GatewayAuthenticator::new(
            cluster,
            Arc::new(channel),
            plans,
            push,
            service_node,
            config.trusted_networks,
        )));
        add_account_routes(&mut builder.routes(Port::Client), &services);
        add_plan_routes(&mut builder.routes(Port::Client), &services);
        add_message_routes(&mut builder.routes(Port::Client), &services);
        builder.routes(Port::Client).websocket(
            websocket::PATH,
            websocket::SUBPROTOCOL,
            websocket::config(),
            &registry,
            websocket::accept,
        );
        add_integration_routes(&mut builder.routes(Port::Client), &services);
        add_admin_routes(&mut builder.routes(Port::Admin), &services);
        builder.listen(
            "mqtt",
            listen,
            security,
            Some(plaintext_networks),
            move |stream, connection| mqtt::serve(stream, &connection, Arc::clone(&registry)),
        );
    }
}

/// Returns the message handlers for all entities (replicated sets of rows) of the mesh frontend.
/// Every cluster node must register the handlers, even a node on which the frontend is disabled.
pub fn entity_handlers() -> Vec<Arc<dyn EntityHandler>> {
    vec![
        Arc::new(accounts::AccountHandler),
        Arc::new(NoopHandler(SECRET_KIND)),
        Arc::new(nodes::NodeHandler),
        Arc::new(NoopHandler(billing::rows::ORDER_KIND)),
        Arc::new(billing::OpenOrdersHandler),
        Arc::new(gateways::GatewayHandler),
        Arc::new(gateways::GatewayListHandler),
        Arc::new(webhooks::WebhookListHandler),
        Arc::new(plans::refunds::RefundsHandler),
    ]
}

/// The services that handle HTTP requests.
struct HttpServices {
    sign_in: Arc<SignInService>,
    accounts: Arc<AccountService>,
    blocklist: Arc<BlocklistService>,
    push: Arc<PushService>,
    plans: Arc<PlanService>,
    billing: Arc<BillingService>,
    nodes: Arc<NodeService>,
    messages: Arc<MessageService>,
    feed: Arc<FeedService>,
    webhooks: Arc<WebhookService>,
    gateways: Arc<GatewayService>,
}

impl HttpServices {
    fn new(
        config: &MeshConfig,
        cluster: &Arc<ClusterClient>,
        plans: &Arc<PlanCatalog>,
        notifier: &Arc<PushNotifier>,
        egress: &EgressClient,
        drain: &Arc<DrainController>,
    ) -> Self {
        let external_issuers =
            Arc::new(ExternalIssuers::new(&config.issuers, egress.clone().with_trusted_permits()));
        let auth = Arc::new(TokenAuthenticator::new(cluster.clone(), external_issuers.clone()));
        let resolver = Arc::new(AccountResolver { cluster: cluster.clone(), external_issuers });
        let word_filter = WordFilter(config.blocked_words.clone());
        Self {
            sign_in: Arc::new(SignInService::new(
                cluster.clone(),
                auth.clone(),
                config.public_host(),
            )),
            accounts: Arc::new(AccountService {
                cluster: cluster.clone(),
                auth: auth.clone(),
                word_filter: word_filter.clone(),
            }),
            blocklist: Arc::new(BlocklistService { cluster: cluster.clone(), auth: auth.clone() }),
            push: Arc::new(PushService { auth: auth.clone(), notifier: notifier.clone() }),
            plans: Arc::new(PlanService {
                cluster: cluster.clone(),
                auth: auth.clone(),
                accounts: resolver.clone(),
                plans: plans.clone(),
                currency: config.billing.as_ref().map(|billing| billing.currency.clone()),
            }),
            billing: Arc::new(BillingService {
                cluster: cluster.clone(),
                auth: auth.clone(),
                plans: plans.clone(),
                btcpay: config.billing.clone().map(BtcPayClient::new),
                public_url: config.public_url.clone(),
            }),
            nodes: Arc::new(NodeService::new(cluster.clone(), auth.clone())),
            messages: Arc::new(MessageService {
                cluster: cluster.clone(),
                auth: auth.clone(),
                accounts: resolver,
                plans: plans.clone(),
                word_filter,
                max_hops: config.max_hops,
            }),
            feed: Arc::new(FeedService {
                cluster: cluster.clone(),
                auth: auth.clone(),
                drain: drain.clone(),
            }),
            webhooks: Arc::new(WebhookService {
                cluster: cluster.clone(),
                auth,
                plans: plans.clone(),
                egress: egress.clone(),
            }),
            gateways: Arc::new(GatewayService {
                cluster: cluster.clone(),
                host: config.public_host(),
                port: config.listen.port(),
                uses_tls: !matches!(config.security, Security::Plaintext),
                channel_name: config.channel.clone(),
            }),
        }
    }
}

fn api_path(path: &str) -> String {
    format!("/api/v1/mesh{path}")
}

/// Adds the routes for sign-in and for an account's settings.
fn add_account_routes(routes: &mut Routes<'_>, services: &HttpServices) {
    let HttpServices { sign_in, accounts, blocklist, push, plans, .. } = services;
    routes
        .get(&api_path("/auth/challenge"), "mesh_challenge", sign_in, SignInService::get_challenge)
        .post(&api_path("/auth/token"), "mesh_token", sign_in, SignInService::create_token)
        .get(&api_path("/account"), "mesh_account", accounts, AccountService::get_account)
        .route(
            Method::DELETE,
            &api_path("/account"),
            "mesh_account",
            accounts,
            AccountService::delete_account,
        )
        .route(
            Method::PUT,
            &api_path("/account/node"),
            "mesh_account",
            accounts,
            AccountService::set_account_node,
        )
        .post(&api_path("/account/nodes"), "mesh_account", plans, PlanService::add_allowed_node)
        .route(
            Method::DELETE,
            &api_path("/account/nodes/{node}"),
            "mesh_account",
            plans,
            PlanService::remove_allowed_node,
        )
        .get(&api_path("/blocks"), "mesh_blocks", blocklist, BlocklistService::list_blocks)
        .post(&api_path("/blocks"), "mesh_blocks", blocklist, BlocklistService::block_node)
        .route(
            Method::DELETE,
            &api_path("/blocks/{node}"),
            "mesh_blocks",
            blocklist,
            BlocklistService::unblock_node,
        )
        .get(&api_path("/push"), "mesh_push", push, PushService::get_push_key)
        .route(
            Method::PUT,
            &api_path("/push"),
            "mesh_push",
            push,
            PushService::set_push_subscription,
        )
        .route(
            Method::DELETE,
            &api_path("/push"),
            "mesh_push",
            push,
            PushService::delete_push_subscription,
        );
}

/// Adds the routes for plans and payments.
fn add_plan_routes(routes: &mut Routes<'_>, services: &HttpServices) {
    let HttpServices { plans, billing, .. } = services;
    routes
        .get(&api_path("/plans"), "mesh_plans", plans, PlanService::list_plans)
        .get(&api_path("/members"), "mesh_plans", plans, PlanService::list_members)
        .post(&api_path("/members"), "mesh_plans", plans, PlanService::add_member)
        .route(
            Method::DELETE,
            &api_path("/members/{account}"),
            "mesh_plans",
            plans,
            PlanService::remove_member,
        )
        .get(
            &api_path("/billing/subscription"),
            "mesh_plans",
            billing,
            BillingService::get_subscription,
        )
        .post(&api_path("/billing/invoices"), "mesh_billing", billing, BillingService::create_order)
        .get(
            &api_path("/billing/invoices/{order}"),
            "mesh_billing",
            billing,
            BillingService::get_order,
        );
}

/// Adds the routes for radios and messages.
fn add_message_routes(routes: &mut Routes<'_>, services: &HttpServices) {
    let HttpServices { accounts, nodes, messages, feed, .. } = services;
    routes
        .get(&api_path("/nodes"), "mesh_nodes", nodes, NodeService::list_nodes)
        .get(&api_path("/nodes/{node}"), "mesh_nodes", nodes, NodeService::get_node)
        .post(
            &api_path("/packet-ids"),
            "mesh_packet_ids",
            accounts,
            AccountService::allocate_packet_ids,
        )
        .post(&api_path("/messages"), "mesh_send", messages, MessageService::send_message)
        .get(&api_path("/messages/changes"), "mesh_changes", feed, FeedService::list_changes)
        .get(&api_path("/messages/stream"), "mesh_stream", feed, FeedService::stream_changes)
        .get(
            &api_path("/messages/conversations"),
            "mesh_talks",
            feed,
            FeedService::list_conversations,
        )
        .get(
            &api_path("/messages/conversations/{node}"),
            "mesh_talks",
            feed,
            FeedService::get_conversation,
        )
        .route(
            Method::DELETE,
            &api_path("/messages/conversations/{node}"),
            "mesh_talks",
            feed,
            FeedService::delete_conversation,
        )
        .get(
            &api_path("/messages/{message}"),
            "mesh_message",
            messages,
            MessageService::get_message,
        )
        .route(
            Method::DELETE,
            &api_path("/messages/{message}"),
            "mesh_message",
            messages,
            MessageService::delete_message,
        );
}

/// Adds the HTTP routes that other programs call: the inbox, bulk sending and webhook management
/// for customers, and the webhook for the billing server.
fn add_integration_routes(routes: &mut Routes<'_>, services: &HttpServices) {
    let HttpServices { billing, messages, feed, webhooks, .. } = services;
    let (webhooks_path, webhook_path) = (api_path("/webhooks"), api_path("/webhooks/{webhook}"));
    routes
        .get(&api_path("/inbox"), "mesh_changes", feed, FeedService::list_inbox)
        .post(&api_path("/messages/bulk"), "mesh_send", messages, MessageService::send_bulk)
        .get(&webhooks_path, "mesh_webhooks", webhooks, WebhookService::list_webhooks)
        .post(&webhooks_path, "mesh_webhooks", webhooks, WebhookService::add_webhook)
        .route(
            Method::DELETE,
            &webhook_path,
            "mesh_webhooks",
            webhooks,
            WebhookService::remove_webhook,
        )
        .post(
            &format!("{webhook_path}/replay"),
            "mesh_webhooks",
            webhooks,
            WebhookService::replay_webhook,
        )
        .post(
            &api_path("/billing/webhook/btcpay"),
            "mesh_webhook",
            billing,
            BillingService::on_btcpay_webhook,
        );
}

fn add_admin_routes(routes: &mut Routes<'_>, services: &HttpServices) {
    const ROUTE_NAME: &str = "admin_mesh";
    let HttpServices { plans, billing, messages, webhooks, gateways, .. } = services;
    let admin_path = |path: &str| format!("/admin/v1/mesh{path}");
    let (gateways_path, gateway_path) = (admin_path("/gateways"), admin_path("/gateways/{node}"));
    routes
        .get(&gateways_path, ROUTE_NAME, gateways, GatewayService::list_gateways)
        .post(&gateways_path, ROUTE_NAME, gateways, GatewayService::add_gateway)
        .route(Method::DELETE, &gateway_path, ROUTE_NAME, gateways, GatewayService::remove_gateway)
        .route(
            Method::PUT,
            &format!("{gateway_path}/pause"),
            ROUTE_NAME,
            gateways,
            GatewayService::set_gateway_paused,
        )
        .get(&admin_path("/orders"), ROUTE_NAME, billing, BillingService::list_orders)
        .get(&admin_path("/webhooks"), ROUTE_NAME, webhooks, WebhookService::list_failing_webhooks)
        .post(&admin_path("/grants"), ROUTE_NAME, plans, PlanService::grant_plan)
        .post(&admin_path("/refunds"), ROUTE_NAME, plans, PlanService::refund_messages)
        .get(
            &admin_path("/accounts/{account}/messages/{message}"),
            ROUTE_NAME,
            messages,
            MessageService::admin_get_message,
        );
}
