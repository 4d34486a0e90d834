//! What doors declare that they answer, and where: each thing once.

use std::{future::Future, net::SocketAddr, sync::Arc};

use crate::{
    CpuBudget, Metrics, Security, Subnet, Visitor,
    document::{Document, Published},
    quic::{ServeSession, Session},
    routes::{DeclaredTwice, Routes},
    stream::{Io, ServeStream},
    table::Table,
};

/// The ports of a node that speak HTTP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// For everybody.
    Clients,
    /// For those who run the cluster: who enters is decided by its guard.
    Operators,
    /// For those who watch it.
    Health,
}

/// A port that a protocol has for itself, since it says nothing by which it could be told apart.
pub(crate) struct Own {
    pub(crate) name: &'static str,
    pub(crate) listen: SocketAddr,
    pub(crate) security: Security,
    pub(crate) plain_from: Option<Vec<Subnet>>,
    pub(crate) serve: ServeStream,
}

/// The same for QUIC.
pub(crate) struct OwnQuic {
    pub(crate) protocol: &'static str,
    pub(crate) listen: SocketAddr,
    pub(crate) security: Security,
    pub(crate) serve: ServeSession,
}

/// All that is answered.
#[derive(Default)]
pub(crate) struct Declared {
    pub(crate) clients: Table,
    pub(crate) operators: Table,
    pub(crate) health: Table,
    /// By their names in TLS (ALPN, RFC 7301), on the clients' port.
    pub(crate) streams: Vec<(&'static str, ServeStream)>,
    pub(crate) sessions: Vec<(&'static str, ServeSession)>,
    pub(crate) own: Vec<Own>,
    pub(crate) own_quic: Vec<OwnQuic>,
    pub(crate) document: Document,
    /// See [`Limits::frontend_cpu_percent`](crate::Limits::frontend_cpu_percent).
    pub(crate) frontend_cpu_percent: u8,
    twice: Option<DeclaredTwice>,
}

impl Declared {
    /// What one more door declares.
    pub(crate) fn by(&mut self, door: &'static str) -> Answers<'_> {
        Answers { declared: self, door, cpu: CpuBudget::default() }
    }

    /// All of it.
    ///
    /// # Errors
    /// When something was declared twice: the first such thing.
    pub(crate) fn check(self) -> Result<Self, DeclaredTwice> {
        match self.twice {
            Some(twice) => Err(twice),
            None => Ok(self),
        }
    }
}

/// Where a door declares what it answers.
pub struct Answers<'a> {
    declared: &'a mut Declared,
    door: &'static str,
    cpu: CpuBudget,
}

impl Answers<'_> {
    /// Limits the frontend's share of the CPU.
    ///
    /// The limit covers the connections and client routes that are declared after this call. It
    /// does not cover routes for operators. Tasks that a connection spawns must be wrapped in
    /// [`CpuBudget::limit`] of the returned budget.
    pub fn limit_cpu(&mut self) -> CpuBudget {
        self.cpu = CpuBudget::new(self.door, self.declared.frontend_cpu_percent);
        self.cpu.clone()
    }

    /// The HTTP routes of a port.
    pub fn on(&mut self, port: Port) -> Routes<'_> {
        let Declared { clients, operators, health, twice, .. } = &mut *self.declared;
        let table = match port {
            Port::Clients => clients,
            Port::Operators => operators,
            Port::Health => health,
        };
        let cpu = if port == Port::Clients { self.cpu.clone() } else { CpuBudget::default() };
        Routes {
            table,
            door: self.door,
            twice,
            cpu,
            is_for_watchers: false,
            is_for_everybody: false,
        }
    }

    /// Begins what the door measures.
    pub fn measure(&mut self, metrics: Metrics) {
        metrics.begin();
    }

    /// Adds what it answers to the node's OpenAPI document: `paths`, `components`, `tags`, as JSON.
    pub fn describe(&mut self, part: &str) {
        if let Err(what) = self.declared.document.add(part) {
            self.twice(what);
        }
    }

    /// Streams whose client names this protocol in its TLS handshake, on the clients' port.
    pub fn stream<F>(
        &mut self,
        protocol: &'static str,
        serve: impl Fn(Box<dyn Io>, Visitor) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        if self.declared.streams.iter().any(|(known, _)| *known == protocol) || protocol == HTTP {
            self.twice(format!("the protocol `{protocol}` over TLS"));
        }
        self.declared.streams.push((protocol, boxed(&self.cpu, serve)));
    }

    /// QUIC connections whose client names this protocol, at the address of the clients' port.
    pub fn quic<F>(
        &mut self,
        protocol: &'static str,
        serve: impl Fn(Session, Visitor) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        if self.declared.sessions.iter().any(|(known, _)| *known == protocol) {
            self.twice(format!("the protocol `{protocol}` over QUIC"));
        }
        self.declared.sessions.push((protocol, boxed_session(&self.cpu, serve)));
    }

    /// A port of its own for QUIC connections whose client names this protocol.
    pub fn listen_quic<F>(
        &mut self,
        protocol: &'static str,
        listen: SocketAddr,
        security: Security,
        serve: impl Fn(Session, Visitor) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        if self.declared.own_quic.iter().any(|own| own.protocol == protocol) {
            self.twice(format!("a port for `{protocol}` over QUIC"));
        }
        let serve = boxed_session(&self.cpu, serve);
        self.declared.own_quic.push(OwnQuic { protocol, listen, security, serve });
    }

    /// A port of its own, for a protocol whose clients do not name it. `name` is for the log. Whoever comes from
    /// `plain_from` may leave TLS out, and nobody else; without it all or none do, as `security` says.
    pub fn listen<F>(
        &mut self,
        name: &'static str,
        listen: SocketAddr,
        security: Security,
        plain_from: Option<Vec<Subnet>>,
        serve: impl Fn(Box<dyn Io>, Visitor) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        if self.declared.own.iter().any(|own| own.name == name) {
            self.twice(format!("the port `{name}`"));
        }
        self.declared.own.push(Own {
            name,
            listen,
            security,
            plain_from,
            serve: boxed(&self.cpu, serve),
        });
    }

    /// Answers the document that all doors have added to.
    pub(crate) fn publish(&mut self) {
        let document = Arc::new(std::mem::take(&mut self.declared.document).publish());
        self.on(Port::Clients).get("/openapi.json", "openapi", &document, Published::answer);
    }

    fn twice(&mut self, what: String) {
        let door = self.door;
        self.declared.twice.get_or_insert(DeclaredTwice { what, door });
    }
}

/// The name of HTTP/1.1 in TLS.
pub(crate) const HTTP: &str = "http/1.1";

fn boxed_session<F: Future<Output = ()> + Send + 'static>(
    cpu: &CpuBudget,
    serve: impl Fn(Session, Visitor) -> F + Send + Sync + 'static,
) -> ServeSession {
    let cpu = cpu.clone();
    Arc::new(move |session, visitor| cpu.limit(visitor.source(), Box::pin(serve(session, visitor))))
}

fn boxed<F: Future<Output = ()> + Send + 'static>(
    cpu: &CpuBudget,
    serve: impl Fn(Box<dyn Io>, Visitor) -> F + Send + Sync + 'static,
) -> ServeStream {
    let cpu = cpu.clone();
    Arc::new(move |stream, visitor| cpu.limit(visitor.source(), Box::pin(serve(stream, visitor))))
}
