//! What the door answers, and where.

use std::sync::Arc;

use heliograph_contracts::entities::{Domain, Untold};
use heliograph_server::{Answers, Door, House, Port, Routes};
use http::Method;

use crate::{
    PACKED_SUBPROTOCOL, SUBPROTOCOL, arrivals, challenge,
    config::{Config, ConfigError},
    files,
    gateway::Gateway,
    invitations, linked, looks, metrics, push, socket, waiting,
};

/// The door, before it is opened.
#[derive(Debug)]
pub struct Mosa(Config);

impl Mosa {
    /// A gateway with these settings.
    ///
    /// # Errors
    /// When one cannot be used.
    pub fn new(config: Config) -> Result<Self, ConfigError> {
        config.check()?;
        Ok(Self(config))
    }
}

impl Door for Mosa {
    fn name(&self) -> &'static str {
        "mosa"
    }

    fn domains(&self) -> Vec<Arc<dyn Domain>> {
        vec![
            Arc::new(arrivals::Arrivals),
            Arc::new(invitations::Invitations),
            Arc::new(invitations::List),
            Arc::new(files::Awaited),
            Arc::new(files::Files),
            Arc::new(files::Stored),
            Arc::new(files::Uploads),
            Arc::new(files::Senders),
            Arc::new(challenge::Answered),
            Arc::new(waiting::Waiting),
            Arc::new(linked::Offers),
            Arc::new(Untold(push::TARGET)),
            Arc::new(Untold(heliograph_push::IDENTITY)),
            Arc::new(Untold(looks::LOOK)),
        ]
    }

    fn open(self: Box<Self>, house: &House, answers: &mut Answers<'_>) {
        answers.measure(metrics::METRICS);
        answers.describe(include_str!("../openapi/devices.json"));
        answers.describe(include_str!("../openapi/messages.json"));
        answers.describe(include_str!("../openapi/schemas.json"));
        let websocket = self.0.socket.websocket.clone();
        let gateway = Arc::new(Gateway::new(self.0, house));
        gateway.follow_lists(house);
        house.run(Arc::clone(&gateway).wake_devices());
        house.run(Arc::clone(&gateway).follow_rates());
        let mut clients = answers.on(Port::Clients);
        // The second is what an invited person types in.
        for base in ["", "/invited/{invite}"] {
            let at = |path: &str| format!("{base}/api/v1{path}");
            clients
                .get(&at("/gateway/status"), "status", &gateway, Gateway::status)
                .post(&at("/auth/register"), "register", &gateway, Gateway::register)
                .get(&at("/auth/challenge"), "challenge", &gateway, Gateway::challenge)
                .post(&at("/auth/rotate"), "rotate", &gateway, Gateway::rotate)
                .post(&at("/auth/revoke"), "revoke", &gateway, Gateway::revoke)
                .post(&at("/messages/send"), "send", &gateway, Gateway::send)
                .get(&at("/messages/receive/{user}"), "receive", &gateway, Gateway::receive)
                .get(&at("/messages/stream"), "stream", &gateway, Gateway::stream)
                .post(&at("/messages/acknowledge"), "acknowledge", &gateway, Gateway::acknowledge)
                .get(&at("/messages/{message}/status"), "message", &gateway, Gateway::fate)
                .route(
                    Method::DELETE,
                    &at("/messages/{message}"),
                    "message",
                    &gateway,
                    Gateway::cancel,
                )
                .get(&at("/contacts/{device}"), "contacts", &gateway, Gateway::contact)
                .route(
                    Method::PUT,
                    &at("/contacts/{device}"),
                    "contacts",
                    &gateway,
                    Gateway::set_contact,
                )
                .route(
                    Method::DELETE,
                    &at("/contacts/{device}"),
                    "contacts",
                    &gateway,
                    Gateway::forget_contact,
                )
                .route(Method::GET, &at("/push"), "push", &gateway, Gateway::push_key)
                .route(Method::PUT, &at("/push"), "push", &gateway, Gateway::set_push)
                .route(Method::DELETE, &at("/push"), "push", &gateway, Gateway::end_push)
                .post(&at("/files/send"), "file_send", &gateway, Gateway::send_file)
                .post(&at("/files/chunk"), "file_chunk", &gateway, Gateway::send_chunk)
                .get(&at("/files/{file}"), "file", &gateway, Gateway::fetch_file);
            for_persons(&mut clients, at, &gateway);
            let (path, config) = (format!("{base}/ws"), websocket.clone());
            clients
                .websocket(&path, SUBPROTOCOL, config.clone(), &gateway, socket::accept)
                .websocket(&path, PACKED_SUBPROTOCOL, config, &gateway, socket::accept_packed);
        }
        for_operators(answers, &gateway);
    }
}

/// For those with several phones, or a new one.
fn for_persons(routes: &mut Routes<'_>, at: impl Fn(&str) -> String, gateway: &Arc<Gateway>) {
    routes
        .post(&at("/devices/link"), "link", gateway, Gateway::link)
        .get(&at("/devices/link"), "link", gateway, Gateway::links)
        .route(Method::DELETE, &at("/devices/link/{device}"), "link", gateway, Gateway::unlink)
        .route(Method::PUT, &at("/auth/recovery"), "recovery", gateway, Gateway::set_recovery);
}

fn for_operators(answers: &mut Answers<'_>, gateway: &Arc<Gateway>) {
    answers
        .on(Port::Operators)
        .get("/admin/v1/invitations", "admin_invitations", gateway, Gateway::invitations)
        .post("/admin/v1/invitations", "admin_invitations", gateway, Gateway::invite)
        .route(
            Method::DELETE,
            "/admin/v1/invitations/{id}",
            "admin_invitation",
            gateway,
            Gateway::withdraw,
        )
        .get("/admin/v1/devices", "admin_devices", gateway, Gateway::devices)
        .get("/admin/v1/devices/by-id/{device}", "admin_device", gateway, Gateway::device)
        .post("/admin/v1/devices/ban", "admin_ban", gateway, Gateway::ban)
        .post("/admin/v1/devices/import", "admin_import", gateway, Gateway::import)
        .get("/admin/v1/devices/waiting", "admin_waiting", gateway, Gateway::waiting)
        .post("/admin/v1/devices/release", "admin_release", gateway, Gateway::release);
}
