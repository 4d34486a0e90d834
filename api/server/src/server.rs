//! The ports of a node over all of its doors.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use futures_util::future::join_all;
use heliograph_contracts::Cluster;
use tokio_util::sync::CancellationToken;

use crate::{
    Config, DeclaredTwice, Door, House, Port, PortConfig, Security, TlsError,
    answers::Declared,
    departure::Departures,
    facts::Facts,
    handler::Handler,
    port::{OpenPort, Spoken},
    quic::QuicPort,
    table::{Desk, Table},
};

/// How long the last WebSocket that is sent away may take: its own last words and the closing
/// handshake.
const SEND_OFF_PATIENCE: Duration = Duration::from_secs(5);

/// Why the server did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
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
    Unguarded,
    /// Two doors want the same.
    #[error(transparent)]
    DeclaredTwice(#[from] DeclaredTwice),
}

/// The open ports of a node. They stop by the token they were started with.
pub struct Server {
    clients: OpenPort,
    /// With what secures each; as clients' connections where nothing is said.
    quic: Vec<(QuicPort, Option<Security>)>,
    operators: Option<OpenPort>,
    health: Option<OpenPort>,
    /// Of single doors, with what secures each.
    own: Vec<(OpenPort, Security)>,
    departures: Arc<Departures>,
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
    pub fn open(
        config: Config,
        cluster: Cluster,
        doors: impl IntoIterator<Item = Box<dyn Door>>,
        shutdown: CancellationToken,
    ) -> Result<Self, StartError> {
        let (departures, relay) = (Departures::new(shutdown), Arc::clone(&cluster.relay));
        let house = House { cluster, departures: Arc::clone(&departures) };
        let mut declared = Declared::default();
        declared.frontend_cpu_percent = config.clients.limits.frontend_cpu_percent;
        for door in doors {
            let name = door.name();
            door.open(&house, &mut declared.by(name));
        }
        declared.by("server").publish();
        let Declared { clients, operators, health, streams, sessions, own, own_quic, .. } =
            declared.check()?;
        if config.operators.is_some() && operators.guard.is_none() {
            return Err(StartError::Unguarded);
        }
        let PortConfig { listen, security, .. } = &config.clients;
        if let (Security::Plain, Some((name, _))) = (security, sessions.first()) {
            return Err(StartError::QuicWithoutTls(name));
        }
        let facts = Facts::of(&config.clients, Some(relay));
        let http = Some(Arc::new(Desk::new(clients, Arc::clone(&facts), true)) as Arc<dyn Handler>);
        let spoken = Spoken { http, streams, plain_from: None };
        let clients =
            OpenPort::open("client port", &facts, *listen, security, spoken, &departures)?;
        let mut quic = Vec::new();
        if !sessions.is_empty() {
            // Where clients were told to come, also where the system chose the port.
            let listen = clients.local_addr;
            quic.push((QuicPort::open(listen, security, &facts, sessions, &departures)?, None));
        }
        for own in own_quic {
            let sessions = vec![(own.protocol, own.serve)];
            let port = QuicPort::open(own.listen, &own.security, &facts, sessions, &departures)?;
            tracing::info!(local_addr = %own.listen, "{} port open", own.protocol);
            quic.push((port, Some(own.security)));
        }
        let few = |name, port: Option<PortConfig>, table| -> Result<_, StartError> {
            port.map(|port| open_for_few(name, &port, table, &departures)).transpose()
        };
        let health_port = config.health.map(|listen| PortConfig::for_few(listen, Security::Plain));
        let operators = few("admin port", config.operators, operators)?;
        let health = few("health port", health_port, health)?;
        let own = own.into_iter().map(|own| {
            let streams = vec![(own.name, own.serve)];
            let spoken = Spoken { http: None, streams, plain_from: own.plain_from };
            let port =
                OpenPort::open(own.name, &facts, own.listen, &own.security, spoken, &departures)?;
            Ok((port, own.security))
        });
        let own = own.collect::<Result<_, StartError>>()?;
        Ok(Self { clients, quic, operators, health, own, departures })
    }

    /// Where clients are served.
    pub fn local_addr(&self) -> SocketAddr {
        self.clients.local_addr
    }

    /// Where a port listens; `None` where it is not open.
    pub fn address(&self, port: Port) -> Option<SocketAddr> {
        let port = match port {
            Port::Clients => Some(&self.clients),
            Port::Operators => self.operators.as_ref(),
            Port::Health => self.health.as_ref(),
        };
        port.map(|port| port.local_addr)
    }

    /// Tasks of clients' open connections, and the one that accepts them while it does.
    pub fn tasks(&self) -> usize {
        self.clients.tasks()
    }

    /// Takes other certificates for connections to come: one for clients, one for operators, and for a door's own
    /// port what is at its own place now. A port without TLS ignores its.
    ///
    /// # Errors
    /// When a certificate cannot be used; the old one stays.
    pub fn reload_tls(&self, clients: &Security, operators: &Security) -> Result<(), TlsError> {
        self.clients.reload_tls(clients)?;
        for (port, security) in &self.quic {
            port.reload_tls(security.as_ref().unwrap_or(clients))?;
        }
        for (port, security) in &self.own {
            port.reload_tls(security)?;
        }
        self.operators.as_ref().map_or(Ok(()), |port| port.reload_tls(operators))
    }

    /// Begins to go away: HTTP clients are asked with each answer to close their connection, long
    /// polls are answered now. New requests and connections are still served.
    pub fn leave(&self) {
        self.departures.leave();
    }

    /// Waits until those who ask again and again whether the node is ready have heard that it is not, as far as
    /// they ask before `patience` ends: until then proxies bring it clients.
    pub async fn noticed(&self, patience: Duration) {
        self.departures.watchers.told(patience).await;
    }

    /// Sends WebSockets away, each with 1012 and a hint where to go on, one after the other, the
    /// last one after `over`. Answers once all are gone, or some time after that.
    pub async fn send_off(&self, over: Duration) {
        self.departures.send_off(over, SEND_OFF_PATIENCE).await;
    }

    /// Keeps clients again after [`Server::leave`]: the node stays.
    pub fn stay(&self) {
        self.departures.stay();
    }

    /// Waits for the shutdown token, then until every connection has ended, at most the drain
    /// timeout; what is left then is cut.
    pub async fn stopped(self) {
        let ports = [Some(self.clients), self.operators, self.health].into_iter().flatten();
        let ports = ports.chain(self.own.into_iter().map(|(port, _)| port)).map(OpenPort::stopped);
        let quic = self.quic.into_iter().map(|(port, _)| port.stopped());
        tokio::join!(join_all(ports), join_all(quic));
    }
}

fn open_for_few(
    name: &str,
    port: &PortConfig,
    table: Table,
    departures: &Arc<Departures>,
) -> Result<OpenPort, StartError> {
    let facts = Facts::of(port, None);
    let http = Some(Arc::new(Desk::new(table, Arc::clone(&facts), false)) as Arc<dyn Handler>);
    let spoken = Spoken { http, streams: Vec::new(), plain_from: None };
    OpenPort::open(name, &facts, port.listen, &port.security, spoken, departures)
}
