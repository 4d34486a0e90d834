//! Registration of frontends' routes, protocols and listeners, with detection of duplicates.

use std::{future::Future, net::SocketAddr, sync::Arc};

use axum::extract::State;
use bytes::Bytes;
use http::StatusCode;

use crate::{
    ConnectionContext, MetricSet, Security, Subnet,
    connection::stream::{Io, StreamHandler},
    http::routes::{DuplicateRegistration, PortRoutes, Routes},
    listener::quic::{QuicConnection, QuicHandler},
    listener::tls::ALPN_HTTP1,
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

/// A separate TCP listener for a protocol that cannot be identified on a shared port.
pub(crate) struct DedicatedListener {
    pub(crate) name: &'static str,
    pub(crate) address: SocketAddr,
    pub(crate) security: Security,
    pub(crate) plaintext_networks: Option<Vec<Subnet>>,
    pub(crate) serve: StreamHandler,
}

/// A separate QUIC listener for one protocol.
pub(crate) struct DedicatedQuicListener {
    pub(crate) protocol: &'static str,
    pub(crate) address: SocketAddr,
    pub(crate) security: Security,
    pub(crate) serve: QuicHandler,
}

/// The HTTP routes, protocol handlers and listeners that all frontends have registered.
#[derive(Default)]
pub(crate) struct Registrations {
    pub(crate) client_routes: PortRoutes,
    pub(crate) admin_routes: PortRoutes,
    pub(crate) health_routes: PortRoutes,
    /// Stream handlers on the client port, keyed by ALPN protocol name (RFC 7301).
    pub(crate) stream_handlers: Vec<(&'static str, StreamHandler)>,
    pub(crate) quic_handlers: Vec<(&'static str, QuicHandler)>,
    pub(crate) dedicated: Vec<DedicatedListener>,
    pub(crate) dedicated_quic: Vec<DedicatedQuicListener>,
    conflict: Option<DuplicateRegistration>,
}

impl Registrations {
    /// Returns a builder that records the registrations of the named frontend.
    pub(crate) fn builder_for(&mut self, frontend: &'static str) -> ServerBuilder<'_> {
        ServerBuilder { registrations: self, frontend }
    }

    /// Checks the registrations for duplicates.
    ///
    /// # Errors
    /// Returns the first resource that was registered twice.
    pub(crate) fn validate(self) -> Result<Self, DuplicateRegistration> {
        match self.conflict {
            Some(conflict) => Err(conflict),
            None => Ok(self),
        }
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

    /// Registers the frontend's metrics and initializes their series.
    pub fn register_metrics(&mut self, metrics: MetricSet) {
        metrics.register();
    }

    /// Serves TLS connections on the client port that negotiate `protocol` through ALPN.
    pub fn serve_tls_protocol<F>(
        &mut self,
        protocol: &'static str,
        serve: impl Fn(Box<dyn Io>, ConnectionContext) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        if self.registrations.stream_handlers.iter().any(|(existing, _)| *existing == protocol)
            || protocol == ALPN_HTTP1
        {
            self.record_conflict(format!("the protocol `{protocol}` over TLS"));
        }
        self.registrations.stream_handlers.push((protocol, box_stream_handler(serve)));
    }

    /// Serves QUIC connections that negotiate `protocol` through ALPN, on the address of the client
    /// port.
    pub fn serve_quic_protocol<F>(
        &mut self,
        protocol: &'static str,
        serve: impl Fn(QuicConnection, ConnectionContext) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        if self.registrations.quic_handlers.iter().any(|(existing, _)| *existing == protocol) {
            self.record_conflict(format!("the protocol `{protocol}` over QUIC"));
        }
        self.registrations.quic_handlers.push((protocol, box_quic_handler(serve)));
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
        let serve = box_quic_handler(serve);
        self.registrations.dedicated_quic.push(DedicatedQuicListener {
            protocol,
            address,
            security,
            serve,
        });
    }

    /// Opens a dedicated TCP listener for a protocol whose clients do not use ALPN.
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
        self.registrations.dedicated.push(DedicatedListener {
            name,
            address,
            security,
            plaintext_networks,
            serve: box_stream_handler(serve),
        });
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

fn box_quic_handler<F: Future<Output = ()> + Send + 'static>(
    serve: impl Fn(QuicConnection, ConnectionContext) -> F + Send + Sync + 'static,
) -> QuicHandler {
    Arc::new(move |connection, conn| Box::pin(serve(connection, conn)))
}

fn box_stream_handler<F: Future<Output = ()> + Send + 'static>(
    serve: impl Fn(Box<dyn Io>, ConnectionContext) -> F + Send + Sync + 'static,
) -> StreamHandler {
    Arc::new(move |stream, conn| Box::pin(serve(stream, conn)))
}
