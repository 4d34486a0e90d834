//! The ports of a node over all of its doors.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use futures_util::future::join_all;
use heliograph_cluster_api::Cluster;
use tokio_util::sync::CancellationToken;

use crate::{
    DuplicateRegistration, Frontend, FrontendContext, ListenerConfig, Port, Security, ServerConfig,
    TlsError,
    builder::Registrations,
    http::{
        handler::HttpHandler,
        router::{Dispatcher, Router},
    },
    listener::{
        drain::DrainController,
        quic::QuicListener,
        state::ListenerState,
        tcp::{ListenerHandle, ListenerProtocols},
    },
};

/// How long the last WebSocket that is sent away may take: its own last words and the closing
/// handshake.
const CLOSE_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Why the server did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServerStartError {
    /// The address cannot be listened on.
    #[error("cannot listen on {address}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// Why.
        source: std::io::Error,
    },
    /// The certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// QUIC has no plain text.
    #[error(
        "the protocol `{0}` is spoken over QUIC alone, which needs a certificate of the clients' port"
    )]
    QuicWithoutTls(&'static str),
    /// Anybody could enter.
    #[error("the operators' port has no guard: a door must check who enters")]
    MissingAdminGuard,
    /// Two doors want the same.
    #[error(transparent)]
    DuplicateRegistration(#[from] DuplicateRegistration),
}

/// The open ports of a node. They stop by the token they were started with.
pub struct Server {
    client: ListenerHandle,
    /// With what secures each; as clients' connections where nothing is said.
    quic: Vec<(QuicListener, Option<Security>)>,
    admin: Option<ListenerHandle>,
    health: Option<ListenerHandle>,
    /// Of single doors, with what secures each.
    dedicated: Vec<(ListenerHandle, Security)>,
    drain: Arc<DrainController>,
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Server").field("local_addr", &self.local_addr()).finish_non_exhaustive()
    }
}

impl Server {
    /// Opens the ports over these doors, until `shutdown` falls: then they close, WebSockets get 1012, requests
    /// under way are finished. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// When a port or a certificate cannot be used, or two doors declare the same.
    pub fn start(
        config: ServerConfig,
        cluster: Cluster,
        frontends: impl IntoIterator<Item = Box<dyn Frontend>>,
        shutdown: CancellationToken,
    ) -> Result<Self, ServerStartError> {
        let (drain, relay) = (DrainController::new(shutdown), Arc::clone(&cluster.relay));
        let context = FrontendContext { cluster, drain: Arc::clone(&drain) };
        let mut registrations = Registrations::default();
        registrations.frontend_cpu_percent = config.client.limits.frontend_cpu_percent;
        for frontend in frontends {
            let name = frontend.name();
            frontend.register(&context, &mut registrations.builder_for(name));
        }
        registrations.builder_for("server").serve_openapi();
        let Registrations {
            client_routes: client,
            admin_routes: admin,
            health_routes,
            stream_handlers,
            quic_handlers,
            dedicated,
            dedicated_quic,
            ..
        } = registrations.validate()?;
        if config.admin.is_some() && admin.guard.is_none() {
            return Err(ServerStartError::MissingAdminGuard);
        }
        let ListenerConfig { listen, security, .. } = &config.client;
        if let (Security::Plaintext, Some((name, _))) = (security, quic_handlers.first()) {
            return Err(ServerStartError::QuicWithoutTls(name));
        }
        let state = ListenerState::new(&config.client, Some(relay));
        let http = Some(
            Arc::new(Dispatcher::new(client, Arc::clone(&state), true)) as Arc<dyn HttpHandler>
        );
        let protocols = ListenerProtocols { http, stream_handlers, plaintext_networks: None };
        let client =
            ListenerHandle::bind("client port", &state, *listen, security, protocols, &drain)?;
        let mut quic = Vec::new();
        if !quic_handlers.is_empty() {
            // Where clients were told to come, also where the system chose the port.
            let listen = client.local_addr;
            quic.push((QuicListener::bind(listen, security, &state, quic_handlers, &drain)?, None));
        }
        for dedicated in dedicated_quic {
            let quic_handlers = vec![(dedicated.protocol, dedicated.serve)];
            let port = QuicListener::bind(
                dedicated.address,
                &dedicated.security,
                &state,
                quic_handlers,
                &drain,
            )?;
            tracing::info!(local_addr = %dedicated.address, "{} port open", dedicated.protocol);
            quic.push((port, Some(dedicated.security)));
        }
        let bind_optional =
            |name, port: Option<ListenerConfig>, router| -> Result<_, ServerStartError> {
                port.map(|port| bind_internal(name, &port, router, &drain)).transpose()
            };
        let health_port =
            config.health.map(|listen| ListenerConfig::internal(listen, Security::Plaintext));
        let admin = bind_optional("admin port", config.admin, admin)?;
        let health = bind_optional("health port", health_port, health_routes)?;
        let dedicated = dedicated.into_iter().map(|dedicated| {
            let stream_handlers = vec![(dedicated.name, dedicated.serve)];
            let protocols = ListenerProtocols {
                http: None,
                stream_handlers,
                plaintext_networks: dedicated.plaintext_networks,
            };
            let port = ListenerHandle::bind(
                dedicated.name,
                &state,
                dedicated.address,
                &dedicated.security,
                protocols,
                &drain,
            )?;
            Ok((port, dedicated.security))
        });
        let dedicated = dedicated.collect::<Result<_, ServerStartError>>()?;
        Ok(Self { client, quic, admin, health, dedicated, drain })
    }

    /// Where clients are served.
    pub fn local_addr(&self) -> SocketAddr {
        self.client.local_addr
    }

    /// Where a port listens; `None` where it is not open.
    pub fn address(&self, port: Port) -> Option<SocketAddr> {
        let port = match port {
            Port::Client => Some(&self.client),
            Port::Admin => self.admin.as_ref(),
            Port::Health => self.health.as_ref(),
        };
        port.map(|port| port.local_addr)
    }

    /// Tasks of clients' open connections, and the one that accepts them while it does.
    pub fn task_count(&self) -> usize {
        self.client.task_count()
    }

    /// Takes other certificates for connections to come: one for clients, one for operators, and for a door's own
    /// port what is at its own place now. A port without TLS ignores its.
    ///
    /// # Errors
    /// When a certificate cannot be used; the old one stays.
    pub fn reload_tls(&self, client: &Security, admin: &Security) -> Result<(), TlsError> {
        self.client.reload_tls(client)?;
        for (port, security) in &self.quic {
            port.reload_tls(security.as_ref().unwrap_or(client))?;
        }
        for (port, security) in &self.dedicated {
            port.reload_tls(security)?;
        }
        self.admin.as_ref().map_or(Ok(()), |port| port.reload_tls(admin))
    }

    /// Begins to go away: HTTP clients are asked with each answer to close their connection, long
    /// polls are answered now. New requests and connections are still served.
    pub fn start_drain(&self) {
        self.drain.start();
    }

    /// Waits until those who ask again and again whether the node is ready have heard that it is not, as far as
    /// they ask before `patience` ends: until then proxies bring it clients.
    pub async fn wait_for_probers(&self, timeout: Duration) {
        self.drain.probers.wait_until_notified(timeout).await;
    }

    /// Sends WebSockets away, each with 1012 and a hint where to go on, one after the other, the
    /// last one after `over`. Answers once all are gone, or some time after that.
    pub async fn close_connections(&self, window: Duration) {
        self.drain.close_connections(window, CLOSE_GRACE_PERIOD).await;
    }

    /// Keeps clients again after [`Server::start_drain`]: the node stays.
    pub fn cancel_drain(&self) {
        self.drain.cancel();
    }

    /// Waits for the shutdown token, then until every connection has ended, at most the drain
    /// timeout; what is left then is cut.
    pub async fn stopped(self) {
        let ports = [Some(self.client), self.admin, self.health].into_iter().flatten();
        let ports = ports
            .chain(self.dedicated.into_iter().map(|(port, _)| port))
            .map(ListenerHandle::stopped);
        let quic = self.quic.into_iter().map(|(port, _)| port.stopped());
        tokio::join!(join_all(ports), join_all(quic));
    }
}

fn bind_internal(
    name: &str,
    port: &ListenerConfig,
    router: Router,
    drain: &Arc<DrainController>,
) -> Result<ListenerHandle, ServerStartError> {
    let state = ListenerState::new(port, None);
    let http =
        Some(Arc::new(Dispatcher::new(router, Arc::clone(&state), false)) as Arc<dyn HttpHandler>);
    let protocols =
        ListenerProtocols { http, stream_handlers: Vec::new(), plaintext_networks: None };
    ListenerHandle::bind(name, &state, port.listen, &port.security, protocols, drain)
}
