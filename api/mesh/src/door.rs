//! What the door answers, and where.

use std::sync::Arc;

use heliograph_contracts::entities::{Domain, Untold};
use heliograph_mesh_wire::Channel;
use heliograph_server::{Answers, Door, House, Port, Routes, Subnet};
use http::Method;

use crate::{
    accounts, billing,
    config::Config,
    config::ConfigError,
    desk::Desk,
    gateways, messages, metrics,
    mqtt::{self, Gates, websocket},
    nodes, plans, webhooks,
};

/// The door, before it is opened.
#[derive(Debug)]
pub struct Mesh(Config, Channel);

impl Mesh {
    /// A gateway with these settings.
    ///
    /// # Errors
    /// When one cannot be used.
    pub fn new(config: Config) -> Result<Self, ConfigError> {
        let channel = config.read_channel()?;
        config.check_plans()?;
        Ok(Self(config, channel))
    }
}

impl Door for Mesh {
    fn name(&self) -> &'static str {
        "mesh"
    }

    fn domains(&self) -> Vec<Arc<dyn Domain>> {
        domains()
    }

    fn open(self: Box<Self>, house: &House, answers: &mut Answers<'_>) {
        answers.limit_cpu();
        answers.measure(metrics::METRICS);
        answers.describe(include_str!("../openapi.json"));
        let Self(config, channel) = *self;
        let (listen, security) = (config.listen, config.security.clone());
        let near = Subnet::private().into_iter().chain(config.trusted_networks.clone()).collect();
        let desk = Desk::new(config, channel, house);
        house.run(Arc::clone(&desk).oversee());
        house.run(Arc::clone(&desk).tell_webhooks());
        let gates = Gates::new(Arc::clone(&desk) as _);
        for_people(&mut answers.on(Port::Clients), &desk, &gates);
        for_programs(&mut answers.on(Port::Clients), &desk);
        for_operators(&mut answers.on(Port::Operators), &desk);
        answers.listen("mqtt", listen, security, Some(near), move |stream, visitor| {
            mqtt::serve(stream, &visitor, Arc::clone(&gates))
        });
    }
}

/// Who receives what its entities are told: each node has them, also one without the door.
pub fn domains() -> Vec<Arc<dyn Domain>> {
    vec![
        Arc::new(messages::Accounts),
        Arc::new(Untold(accounts::rows::ISSUER)),
        Arc::new(nodes::Nodes),
        Arc::new(Untold(billing::rows::ORDER)),
        Arc::new(billing::OpenOrders),
        Arc::new(gateways::Gateways),
        Arc::new(gateways::List),
        Arc::new(webhooks::Hooks),
        Arc::new(plans::refunds::Refunds),
    ]
}

fn at(path: &str) -> String {
    format!("/api/v1/mesh{path}")
}

/// What the page asks for, and radios behind phones.
fn for_people(routes: &mut Routes<'_>, desk: &Arc<Desk>, gates: &Arc<Gates>) {
    let (put, delete) = (Method::PUT, Method::DELETE);
    routes
        .get(&at("/auth/challenge"), "mesh_challenge", desk, Desk::challenge)
        .post(&at("/auth/token"), "mesh_token", desk, Desk::token)
        .get(&at("/account"), "mesh_account", desk, Desk::account)
        .route(delete.clone(), &at("/account"), "mesh_account", desk, Desk::leave)
        .route(put.clone(), &at("/account/node"), "mesh_account", desk, Desk::set_node)
        .post(&at("/account/nodes"), "mesh_account", desk, Desk::name_node)
        .route(
            delete.clone(),
            &at("/account/nodes/{node}"),
            "mesh_account",
            desk,
            Desk::forget_node,
        )
        .get(&at("/blocks"), "mesh_blocks", desk, Desk::blocks)
        .post(&at("/blocks"), "mesh_blocks", desk, Desk::block)
        .route(delete.clone(), &at("/blocks/{node}"), "mesh_blocks", desk, Desk::unblock)
        .get(&at("/push"), "mesh_push", desk, Desk::push_key)
        .route(put, &at("/push"), "mesh_push", desk, Desk::set_push)
        .route(delete.clone(), &at("/push"), "mesh_push", desk, Desk::end_push)
        .get(&at("/plans"), "mesh_plans", desk, Desk::plans)
        .get(&at("/members"), "mesh_plans", desk, Desk::members)
        .post(&at("/members"), "mesh_plans", desk, Desk::add_member)
        .route(delete, &at("/members/{account}"), "mesh_plans", desk, Desk::remove_member)
        .get(&at("/billing/subscription"), "mesh_plans", desk, Desk::subscription)
        .post(&at("/billing/invoices"), "mesh_billing", desk, Desk::buy)
        .get(&at("/billing/invoices/{order}"), "mesh_billing", desk, Desk::order)
        .get(&at("/nodes"), "mesh_nodes", desk, Desk::nodes)
        .get(&at("/nodes/{node}"), "mesh_nodes", desk, Desk::node)
        .post(&at("/packet-ids"), "mesh_packet_ids", desk, Desk::packet_ids)
        .post(&at("/messages"), "mesh_send", desk, Desk::send)
        .get(&at("/messages/changes"), "mesh_changes", desk, Desk::changes)
        .get(&at("/messages/stream"), "mesh_stream", desk, Desk::stream)
        .get(&at("/messages/conversations"), "mesh_talks", desk, Desk::talks)
        .get(&at("/messages/conversations/{node}"), "mesh_talks", desk, Desk::talk)
        .route(
            Method::DELETE,
            &at("/messages/conversations/{node}"),
            "mesh_talks",
            desk,
            Desk::delete_talk,
        )
        .get(&at("/messages/{message}"), "mesh_message", desk, Desk::message)
        .route(
            Method::DELETE,
            &at("/messages/{message}"),
            "mesh_message",
            desk,
            Desk::delete_message,
        )
        .websocket(
            websocket::PATH,
            websocket::SUBPROTOCOL,
            websocket::config(),
            gates,
            websocket::accept,
        );
}

/// What customers' programs ask for, and the billing server.
fn for_programs(routes: &mut Routes<'_>, desk: &Arc<Desk>) {
    let (hooks, hook) = (at("/webhooks"), at("/webhooks/{webhook}"));
    routes
        .get(&at("/inbox"), "mesh_changes", desk, Desk::inbox)
        .post(&at("/messages/bulk"), "mesh_send", desk, Desk::send_bulk)
        .get(&hooks, "mesh_webhooks", desk, Desk::list_webhooks)
        .post(&hooks, "mesh_webhooks", desk, Desk::add_webhook)
        .route(Method::DELETE, &hook, "mesh_webhooks", desk, Desk::remove_webhook)
        .post(&format!("{hook}/replay"), "mesh_webhooks", desk, Desk::replay_webhook)
        .post(&at("/billing/webhook/btcpay"), "mesh_webhook", desk, Desk::webhook);
}

fn for_operators(routes: &mut Routes<'_>, desk: &Arc<Desk>) {
    const NAME: &str = "admin_mesh";
    let at = |path: &str| format!("/admin/v1/mesh{path}");
    let (gateways, gateway) = (at("/gateways"), at("/gateways/{node}"));
    routes
        .get(&gateways, NAME, desk, Desk::gateways)
        .post(&gateways, NAME, desk, Desk::add_gateway)
        .route(Method::DELETE, &gateway, NAME, desk, Desk::remove_gateway)
        .route(Method::PUT, &format!("{gateway}/pause"), NAME, desk, Desk::pause_gateway)
        .get(&at("/orders"), NAME, desk, Desk::orders)
        .get(&at("/webhooks"), NAME, desk, Desk::failing_webhooks)
        .post(&at("/grants"), NAME, desk, Desk::grant)
        .post(&at("/refunds"), NAME, desk, Desk::refund)
        .get(&at("/accounts/{account}/messages/{message}"), NAME, desk, Desk::look_up);
}
