//! Creates the services of the mesh frontend and registers their routes, tasks and listener.

use std::sync::Arc;

use heliograph_cluster_api::entities::{EntityHandler, NoopHandler, OnDeletion};
use heliograph_egress::{Dependency, EgressClient, EgressPolicy};
use heliograph_push::PushClient;
use heliograph_server::{Frontend, FrontendContext, Port, ServerBuilder, Subnet};

use crate::{
    accounts, billing,
    channel_catalog::ChannelCatalog,
    cluster::ClusterClient,
    config::{MeshConfig, MeshConfigError},
    gateway_link::{GatewayAuthenticator, GatewayReporter},
    gateways,
    maintenance::Maintenance,
    metrics,
    mqtt::{self, SessionRegistry, websocket},
    nodes,
    plans::PlanCatalog,
    posts,
    push::PushNotifier,
    router::HttpServices,
    service_node::ServiceNode,
    webhooks::{self, WebhookDispatcher},
};

/// The mesh frontend with a validated configuration, ready to be registered with a server.
#[derive(Debug)]
pub struct MeshFrontend(MeshConfig, Arc<ChannelCatalog>);

impl MeshFrontend {
    /// Creates the mesh frontend from `config`.
    ///
    /// # Errors
    /// Returns a [`MeshConfigError`] if a channel or a plan's price is invalid, or if two
    /// plans have the same name.
    pub fn new(config: MeshConfig) -> Result<Self, MeshConfigError> {
        let channels = Arc::new(config.parse_channels()?);
        config.validate_plans()?;
        Ok(Self(config, channels))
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
        self.register_services(context, builder);
    }
}

impl MeshFrontend {
    /// Creates and registers the frontend's services, and returns its MQTT server.
    pub(crate) fn register_services(
        self,
        context: &FrontendContext,
        builder: &mut ServerBuilder<'_>,
    ) -> Arc<SessionRegistry> {
        builder.register_metrics(metrics::METRICS);
        let Self(config, channels) = self;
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
        let policy = EgressPolicy::new(move |ip| networks.iter().any(|subnet| subnet.contains(ip)));
        let plans = Arc::new(PlanCatalog(config.plans.clone()));
        let push = Arc::new(PushNotifier::new(
            cluster.clone(),
            PushClient::new(policy.clone()),
            config.contact.clone(),
            context.tasks.clone(),
        ));
        let services =
            HttpServices::new(&config, &cluster, &channels, &plans, &push, &policy, &context.drain);

        let billing = config.billing.is_some().then(|| services.billing.clone());
        let maintenance = Maintenance { cluster: cluster.clone(), billing, lease_holder_id };
        context.tasks.spawn_restarting("mesh-maintenance", Arc::new(maintenance), Maintenance::run);
        let dispatcher = WebhookDispatcher {
            cluster: cluster.clone(),
            plans: plans.clone(),
            egress: EgressClient::new(Dependency::Webhooks, policy),
            push: push.clone(),
            lease_holder_id,
        };
        context.tasks.spawn_restarting(
            "webhook-dispatcher",
            Arc::new(dispatcher),
            WebhookDispatcher::run,
        );

        let reporter = GatewayReporter::spawn(&context.tasks, &cluster, &channels, lease_holder_id);
        let service_node = Arc::new(ServiceNode::new(cluster.clone()));
        let registry = SessionRegistry::new(Arc::new(GatewayAuthenticator::new(
            cluster,
            reporter,
            plans,
            push,
            service_node,
            config.trusted_networks,
            config.max_hops,
        )));
        services.register(builder);
        builder.routes(Port::Client).websocket(
            websocket::PATH,
            websocket::SUBPROTOCOL,
            websocket::config(),
            &registry,
            websocket::accept,
        );
        let sessions = Arc::clone(&registry);
        let serve = move |stream, connection| mqtt::serve(stream, &connection, sessions.clone());
        builder.listen("mqtt", listen, security, Some(plaintext_networks), serve);
        registry
    }
}

/// Returns the message handlers for all entities (replicated sets of rows) of the mesh frontend.
/// Every cluster node must register the handlers, even a node on which the frontend is disabled.
pub fn entity_handlers() -> Vec<Arc<dyn EntityHandler>> {
    vec![
        Arc::new(accounts::AccountHandler),
        Arc::new(nodes::NodeHandler),
        Arc::new(NoopHandler(
            billing::rows::ORDER_KIND,
            "orders",
            OnDeletion::Run(billing::delete_unpaid),
        )),
        Arc::new(billing::OpenOrdersHandler),
        Arc::new(gateways::GatewayHandler),
        Arc::new(gateways::GatewayListHandler),
        Arc::new(posts::ChannelHandler),
        Arc::new(webhooks::WebhookListHandler),
        Arc::new(crate::totals::TotalsHandler),
    ]
}
