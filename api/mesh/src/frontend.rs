//! Registers the routes, MQTT listener and entity handlers of the mesh frontend.

use std::sync::Arc;

use heliograph_cluster_api::entities::{EntityHandler, NoopHandler};
use heliograph_mesh_wire::Channel;
use heliograph_server::{Frontend, FrontendContext, Port, Routes, ServerBuilder, Subnet};
use http::Method;

use crate::{
    accounts, billing,
    config::{MeshConfig, MeshConfigError},
    gateways, messages, metrics,
    mqtt::{self, SessionRegistry, websocket},
    nodes, plans,
    state::MeshState,
    webhooks,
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
        let state = MeshState::new(config, channel, context);
        context.spawn(Arc::clone(&state).run_maintenance());
        context.spawn(Arc::clone(&state).run_webhook_dispatcher());
        let registry = SessionRegistry::new(Arc::clone(&state) as _);
        add_web_routes(&mut builder.routes(Port::Client), &state, &registry);
        add_integration_routes(&mut builder.routes(Port::Client), &state);
        add_admin_routes(&mut builder.routes(Port::Admin), &state);
        builder.listen(
            "mqtt",
            listen,
            security,
            Some(plaintext_networks),
            move |stream, connection| mqtt::serve(stream, &connection, Arc::clone(&registry)),
        );
    }
}

/// Returns the handlers for all mesh entities. Every cluster node needs them, even if the frontend
/// is disabled there.
pub fn entity_handlers() -> Vec<Arc<dyn EntityHandler>> {
    vec![
        Arc::new(messages::AccountHandler),
        Arc::new(NoopHandler(crate::model::account::SECRET_KIND)),
        Arc::new(nodes::NodeHandler),
        Arc::new(NoopHandler(billing::rows::ORDER_KIND)),
        Arc::new(billing::OpenOrdersHandler),
        Arc::new(gateways::GatewayHandler),
        Arc::new(gateways::GatewayListHandler),
        Arc::new(webhooks::WebhookListHandler),
        Arc::new(plans::refunds::RefundsHandler),
    ]
}

fn api_path(path: &str) -> String {
    format!("/api/v1/mesh{path}")
}

/// Adds the routes that the web app uses, and the WebSocket endpoint for MQTT clients.
fn add_web_routes(
    routes: &mut Routes<'_>,
    state: &Arc<MeshState>,
    registry: &Arc<SessionRegistry>,
) {
    let (put, delete) = (Method::PUT, Method::DELETE);
    routes
        .get(&api_path("/auth/challenge"), "mesh_challenge", state, MeshState::get_challenge)
        .post(&api_path("/auth/token"), "mesh_token", state, MeshState::create_token)
        .get(&api_path("/account"), "mesh_account", state, MeshState::get_account)
        .route(
            delete.clone(),
            &api_path("/account"),
            "mesh_account",
            state,
            MeshState::delete_account,
        )
        .route(
            put.clone(),
            &api_path("/account/node"),
            "mesh_account",
            state,
            MeshState::set_account_node,
        )
        .post(&api_path("/account/nodes"), "mesh_account", state, MeshState::add_allowed_node)
        .route(
            delete.clone(),
            &api_path("/account/nodes/{node}"),
            "mesh_account",
            state,
            MeshState::remove_allowed_node,
        )
        .get(&api_path("/blocks"), "mesh_blocks", state, MeshState::list_blocks)
        .post(&api_path("/blocks"), "mesh_blocks", state, MeshState::block_node)
        .route(
            delete.clone(),
            &api_path("/blocks/{node}"),
            "mesh_blocks",
            state,
            MeshState::unblock_node,
        )
        .get(&api_path("/push"), "mesh_push", state, MeshState::get_push_key)
        .route(put, &api_path("/push"), "mesh_push", state, MeshState::set_push_subscription)
        .route(
            delete.clone(),
            &api_path("/push"),
            "mesh_push",
            state,
            MeshState::delete_push_subscription,
        )
        .get(&api_path("/plans"), "mesh_plans", state, MeshState::list_plans)
        .get(&api_path("/members"), "mesh_plans", state, MeshState::list_members)
        .post(&api_path("/members"), "mesh_plans", state, MeshState::add_member)
        .route(
            delete,
            &api_path("/members/{account}"),
            "mesh_plans",
            state,
            MeshState::remove_member,
        )
        .get(&api_path("/billing/subscription"), "mesh_plans", state, MeshState::get_subscription)
        .post(&api_path("/billing/invoices"), "mesh_billing", state, MeshState::create_order)
        .get(&api_path("/billing/invoices/{order}"), "mesh_billing", state, MeshState::get_order)
        .get(&api_path("/nodes"), "mesh_nodes", state, MeshState::list_nodes)
        .get(&api_path("/nodes/{node}"), "mesh_nodes", state, MeshState::get_node)
        .post(&api_path("/packet-ids"), "mesh_packet_ids", state, MeshState::allocate_packet_ids)
        .post(&api_path("/messages"), "mesh_send", state, MeshState::send_message)
        .get(&api_path("/messages/changes"), "mesh_changes", state, MeshState::list_changes)
        .get(&api_path("/messages/stream"), "mesh_stream", state, MeshState::stream_changes)
        .get(
            &api_path("/messages/conversations"),
            "mesh_talks",
            state,
            MeshState::list_conversations,
        )
        .get(
            &api_path("/messages/conversations/{node}"),
            "mesh_talks",
            state,
            MeshState::get_conversation,
        )
        .route(
            Method::DELETE,
            &api_path("/messages/conversations/{node}"),
            "mesh_talks",
            state,
            MeshState::delete_conversation,
        )
        .get(&api_path("/messages/{message}"), "mesh_message", state, MeshState::get_message)
        .route(
            Method::DELETE,
            &api_path("/messages/{message}"),
            "mesh_message",
            state,
            MeshState::delete_message,
        )
        .websocket(
            websocket::PATH,
            websocket::SUBPROTOCOL,
            websocket::config(),
            registry,
            websocket::accept,
        );
}

/// Adds the routes for customers' programs and for the billing server's webhook.
fn add_integration_routes(routes: &mut Routes<'_>, state: &Arc<MeshState>) {
    let (webhooks_path, webhook_path) = (api_path("/webhooks"), api_path("/webhooks/{webhook}"));
    routes
        .get(&api_path("/inbox"), "mesh_changes", state, MeshState::list_inbox)
        .post(&api_path("/messages/bulk"), "mesh_send", state, MeshState::send_bulk)
        .get(&webhooks_path, "mesh_webhooks", state, MeshState::list_webhooks)
        .post(&webhooks_path, "mesh_webhooks", state, MeshState::add_webhook)
        .route(Method::DELETE, &webhook_path, "mesh_webhooks", state, MeshState::remove_webhook)
        .post(&format!("{webhook_path}/replay"), "mesh_webhooks", state, MeshState::replay_webhook)
        .post(
            &api_path("/billing/webhook/btcpay"),
            "mesh_webhook",
            state,
            MeshState::on_btcpay_webhook,
        );
}

fn add_admin_routes(routes: &mut Routes<'_>, state: &Arc<MeshState>) {
    const ROUTE_NAME: &str = "admin_mesh";
    let admin_path = |path: &str| format!("/admin/v1/mesh{path}");
    let (gateways_path, gateway_path) = (admin_path("/gateways"), admin_path("/gateways/{node}"));
    routes
        .get(&gateways_path, ROUTE_NAME, state, MeshState::list_gateways)
        .post(&gateways_path, ROUTE_NAME, state, MeshState::add_gateway)
        .route(Method::DELETE, &gateway_path, ROUTE_NAME, state, MeshState::remove_gateway)
        .route(
            Method::PUT,
            &format!("{gateway_path}/pause"),
            ROUTE_NAME,
            state,
            MeshState::set_gateway_paused,
        )
        .get(&admin_path("/orders"), ROUTE_NAME, state, MeshState::list_orders)
        .get(&admin_path("/webhooks"), ROUTE_NAME, state, MeshState::list_failing_webhooks)
        .post(&admin_path("/grants"), ROUTE_NAME, state, MeshState::grant_plan)
        .post(&admin_path("/refunds"), ROUTE_NAME, state, MeshState::refund_messages)
        .get(
            &admin_path("/accounts/{account}/messages/{message}"),
            ROUTE_NAME,
            state,
            MeshState::admin_get_message,
        );
}
