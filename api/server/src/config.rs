//! What can be set of a port.

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use rustls::server::ResolvesServerCert;
use tokio_util::sync::CancellationToken;

use crate::Subnet;

/// The ports of a node.
#[derive(Debug, Clone)]
pub struct ServerConfig {
    /// The port for everybody.
    pub client: ListenerConfig,
    /// The operators' port, where it is open.
    pub admin: Option<ListenerConfig>,
    /// Where those who watch the node ask how it does, in plain HTTP; port 0 takes any free one.
    pub health: Option<SocketAddr>,
}

/// One port.
#[derive(Debug, Clone)]
pub struct ListenerConfig {
    /// Where to listen; port 0 takes any free one.
    pub listen: SocketAddr,
    /// TLS, or plain text where that was decided.
    pub security: Security,
    /// Limits of connections and requests.
    pub limits: ListenerLimits,
    /// Proxies that are believed when they say where a client is and what it asked for.
    pub trusted_proxies: Vec<Subnet>,
}

impl ListenerConfig {
    /// A port with defaults.
    pub fn new(listen: SocketAddr, security: Security) -> Self {
        let (limits, trusted_proxies) = (ListenerLimits::default(), Subnet::LOOPBACK.to_vec());
        Self { listen, security, limits, trusted_proxies }
    }

    /// What a few people, their scripts and a dashboard need. Their memory is apart from what clients share, so
    /// that those keep no operator out.
    pub fn internal(listen: SocketAddr, security: Security) -> Self {
        let limits = ListenerLimits {
            max_connections: MAX_INTERNAL_CONNECTIONS,
            max_body_bytes: 16 * 1024,
            max_memory_bytes: 32 * 1024 * 1024,
            ..ListenerLimits::default()
        };
        Self { limits, ..Self::new(listen, security) }
    }
}

/// Connections at once of a port that few use.
pub(crate) const MAX_INTERNAL_CONNECTIONS: usize = 32;

/// Whether a port is encrypted.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Security {
    /// HTTPS and WSS.
    Tls(TlsConfig),
    /// The same, with certificates that somebody has issued while the port is open. Authorities look here for proofs
    /// ([`ALPN_ACME_TLS`](crate::ALPN_ACME_TLS)).
    Acme(Arc<dyn ResolvesServerCert>),
    /// For protocols whose two ends know each other by keys of Ed25519 and by no name. Clients may show a certificate of
    /// their own making: see [`Visitor::certificate`](crate::Visitor::certificate). Until the token falls there is no
    /// certificate yet, and clients wait.
    SelfSigned(Arc<dyn ResolvesServerCert>, CancellationToken),
    /// HTTP and WS: for loopback, and behind a proxy that ends TLS.
    Plaintext,
}

impl Security {
    /// Falls once there is a certificate.
    pub(crate) fn cert_ready(&self) -> CancellationToken {
        if let Self::SelfSigned(_, cert_ready) = self {
            return cert_ready.clone();
        }
        let cert_ready = CancellationToken::new();
        cert_ready.cancel();
        cert_ready
    }
}

/// The server's certificate.
#[derive(Debug, Clone)]
pub struct TlsConfig {
    /// The certificate chain, PEM, the server's own first.
    pub certificate: PemSource,
    /// Its private key, PEM (PKCS #8, PKCS #1 or SEC1).
    pub key: PemSource,
}

/// Where PEM text comes from.
#[derive(Clone)]
pub enum PemSource {
    /// A file, read at start and at each reload.
    File(PathBuf),
    /// The text itself.
    Bytes(Vec<u8>),
}

impl From<PathBuf> for PemSource {
    fn from(path: PathBuf) -> Self {
        Self::File(path)
    }
}

impl std::fmt::Debug for PemSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::File(path) => f.debug_tuple("File").field(path).finish(),
            Self::Bytes(_) => f.write_str("Bytes(…)"),
        }
    }
}

/// The least memory with which clients are served: the largest answer is allowed while as much again
/// is free.
pub const MIN_MEMORY_BYTES: usize = 16 * 1024 * 1024;

/// Limits of connections and requests.
#[derive(Debug, Clone)]
pub struct ListenerLimits {
    /// Connections at once; more are answered 503 and closed.
    pub max_connections: usize,
    /// Bytes of request line and header fields.
    pub max_head_bytes: usize,
    /// Header fields.
    pub max_headers: usize,
    /// Bytes of a request body.
    pub max_body_bytes: usize,
    /// How long a TLS handshake may take.
    pub tls_timeout: Duration,
    /// How long a request's head may take; also how long a connection may idle between requests.
    pub head_timeout: Duration,
    /// Bytes that all clients may hold together: unfinished requests, messages on their way, and what
    /// slow readers have not taken. More is answered 503.
    pub max_memory_bytes: usize,
    /// How long a request's body may take, beside a second for each KiB that came.
    pub body_timeout: Duration,
    /// How long a client may take nothing of its response.
    pub write_timeout: Duration,
    /// How long connections may take to end when the server stops.
    pub drain_timeout: Duration,
    /// Percentage of the worker threads that each frontend with a CPU limit may use. 100 means no
    /// limit. See [`Answers::limit_cpu`](crate::Answers::limit_cpu).
    pub frontend_cpu_percent: u8,
}

impl Default for ListenerLimits {
    fn default() -> Self {
        Self {
            // 50,000 idle connections take about 0.5 GB with TLS.
            max_connections: 50_000,
            // Ids of 10 kB still get their own answer; headers of browsers take 1–2 KiB.
            max_head_bytes: 32 * 1024,
            // Browsers and proxies send 10–30.
            max_headers: 64,
            // 1 MiB of content are 1.34 MiB of Base64; 1,000 ids of 128 bytes are 131 KiB.
            max_body_bytes: 1536 * 1024,
            // What a node of 1 GiB can spare.
            max_memory_bytes: 256 * 1024 * 1024,
            tls_timeout: Duration::from_secs(10),
            head_timeout: Duration::from_secs(15),
            // A line that has to come back first; a slow one has more.
            body_timeout: Duration::from_secs(30),
            // At 12 kbit/s a client's TCP may take 44 s until it opens its window by 64 KiB at once.
            write_timeout: Duration::from_secs(90),
            drain_timeout: Duration::from_secs(10),
            // Two frontends under attack leave half of the CPU to messages and replication.
            frontend_cpu_percent: 25,
        }
    }
}
