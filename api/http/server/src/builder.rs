//! Registration of frontends' routes, protocols and listeners, with detection of duplicates.

use std::{net::SocketAddr, sync::Arc};

use axum::extract::State;
use bytes::Bytes;
use http::StatusCode;

use crate::{
    ConnectionContext, Security, Subnet,
    connection::stream::Io,
    http::routes::{DuplicateRegistration, PortRoutes, Routes},
    listener::{
        quic::{QuicConnection, QuicHandler, QuicListenerSpec},
        serve::Handler,
        tcp::TcpListenerSpec,
    },
    response::build::{JSON_CONTENT_TYPE, bytes_response},
};

/// One of a node's HTTP ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// The public port for clients.
    Client,
    /// The admin API port. Its guard authenticates requests.
    Admin,
    /// The port for health probes and metrics.
    Health,
}

/// The HTTP routes and listeners that all frontends have registered.
#[derive(Default)]
pub(crate) struct Registrations {
    pub(crate) client_routes: PortRoutes,
    pub(crate) admin_routes: PortRoutes,
    pub(crate) health_routes: PortRoutes,
    pub(crate) dedicated: Vec<TcpListenerSpec>,
    pub(crate) dedicated_quic: Vec<QuicListenerSpec>,
    /// The first resource that was registered twice.
    pub(crate) conflict: Option<DuplicateRegistration>,
}

impl Registrations {
    /// Returns a builder that records the registrations of the named frontend.
    pub(crate) fn builder_for(&mut self, frontend: &'static str) -> ServerBuilder<'_> {
        ServerBuilder { registrations: self, frontend }
    }
}

/// The builder with which a frontend registers its routes, protocols and listeners.
pub struct ServerBuilder<'a> {
    registrations: &'a mut Registrations,
    frontend: &'static str,
}

impl ServerBuilder<'_> {
    /// Returns a builder for the HTTP routes of `port`.
    pub fn routes(&mut self, port: Port) -> Routes<'_> {
        let Registrations { client_routes, admin_routes, health_routes, conflict, .. } =
            &mut *self.registrations;
        let routes = match port {
            Port::Client => client_routes,
            Port::Admin => admin_routes,
            Port::Health => health_routes,
        };
        Routes {
            port: routes,
            frontend: self.frontend,
            conflict,
            is_probe: false,
            is_public: false,
            alias: None,
        }
    }

    /// Opens a dedicated QUIC listener for connections that negotiate `protocol` through ALPN.
    pub fn listen_quic<F>(
        &mut self,
        protocol: &'static str,
        address: SocketAddr,
        security: Security,
        serve: impl Fn(QuicConnection, ConnectionContext) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        if self.registrations.dedicated_quic.iter().any(|listener| listener.protocol == protocol) {
            self.record_conflict(format!("the QUIC listener for `{protocol}`"));
        }
        let serve: QuicHandler = Box::new(move |quic, conn| Box::pin(serve(quic, conn)));
        let listener = QuicListenerSpec { protocol, address, security, serve };
        self.registrations.dedicated_quic.push(listener);
    }

    /// Opens a dedicated TCP listener for a protocol other than HTTP.
    ///
    /// `name` appears in logs. If `plaintext_networks` is set, only clients in those networks may
    /// connect without TLS. Otherwise `security` applies to all clients.
    pub fn listen<F>(
        &mut self,
        name: &'static str,
        address: SocketAddr,
        security: Security,
        plaintext_networks: Option<Vec<Subnet>>,
        serve: impl Fn(Box<dyn Io>, ConnectionContext) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        if self.registrations.dedicated.iter().any(|listener| listener.name == name) {
            self.record_conflict(format!("the port `{name}`"));
        }
        let handler = Handler::Stream(Arc::new(move |io, conn| Box::pin(serve(io, conn))));
        let listener = TcpListenerSpec { name, address, security, plaintext_networks, handler };
        self.registrations.dedicated.push(listener);
    }

    /// Serves the OpenAPI documents of the client port and the admin port at `/openapi.json`.
    pub(crate) fn serve_openapi(&mut self) {
        let client = std::mem::take(&mut self.registrations.client_routes.document).render_client();
        let admin = std::mem::take(&mut self.registrations.admin_routes.document).render_admin();
        let serve = async |State(document): State<Bytes>| {
            bytes_response(StatusCode::OK, JSON_CONTENT_TYPE, document)
        };
        self.routes(Port::Client).page("/openapi.json", "openapi", &client, serve);
        self.routes(Port::Admin).page("/openapi.json", "openapi", &admin, serve);
    }

    fn record_conflict(&mut self, resource: String) {
        let frontend = self.frontend;
        self.registrations.conflict.get_or_insert(DuplicateRegistration { resource, frontend });
    }
}
