//! Opens plaintext or TLS connections to client ports.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpSocket, TcpStream},
};
use tokio_rustls::{
    TlsConnector,
    rustls::{
        ClientConfig, RootCertStore,
        client::Resumption,
        pki_types::{CertificateDer, ServerName, pem::PemObject as _},
    },
};

/// The size of one client's TLS session cache. rustls reserves 8 sessions for each server and keeps
/// one such slot free, so this size is enough for 3 servers.
const CACHED_SESSIONS: usize = 32;

/// The TLS settings for connecting to a client port.
#[derive(Clone)]
pub enum TlsMode {
    /// Connect without TLS.
    Plain,
    /// Connect with TLS, and verify the server against the trusted certificate authorities.
    Tls(TlsConnector),
}

impl fmt::Debug for TlsMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Plain => "Plain",
            Self::Tls(_) => "Tls",
        })
    }
}

impl TlsMode {
    /// Creates settings for TLS 1.2 and 1.3 that trust only the certificate authorities in `pem`.
    ///
    /// # Errors
    /// Returns an error if `pem` contains an invalid certificate.
    pub fn from_ca_pem(pem: &[u8]) -> anyhow::Result<Self> {
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(pem) {
            roots.add(certificate?)?;
        }
        let provider = heliograph_tls::provider();
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Self::Tls(TlsConnector::from(Arc::new(config))))
    }

    /// Returns the same settings for a client that cannot resume the TLS sessions of other clients.
    pub(super) fn with_new_session_cache(&self) -> Self {
        let Self::Tls(connector) = self else { return Self::Plain };
        let mut config = ClientConfig::clone(connector.config());
        config.resumption = Resumption::in_memory_sessions(CACHED_SESSIONS);
        Self::Tls(TlsConnector::from(Arc::new(config)))
    }

    /// Connects to `node`, binding to the `source` address if one is given.
    pub(super) async fn connect(
        &self,
        node: SocketAddr,
        source: Option<IpAddr>,
    ) -> std::io::Result<BoxedStream> {
        let tcp = connect_tcp(node, source).await?;
        // Disable Nagle's algorithm, which would distort the measured latency.
        tcp.set_nodelay(true)?;
        Ok(match self {
            Self::Plain => Box::new(tcp),
            Self::Tls(connector) => {
                let name = ServerName::from(node.ip());
                Box::new(connector.connect(name, tcp).await?)
            }
        })
    }
}

/// A plaintext or TLS connection.
pub(crate) type BoxedStream = Box<dyn AsyncStream>;

/// The traits that a connection must implement.
pub(crate) trait AsyncStream:
    AsyncRead + AsyncWrite + fmt::Debug + Send + Sync + Unpin
{
}

impl<T: AsyncRead + AsyncWrite + fmt::Debug + Send + Sync + Unpin> AsyncStream for T {}

async fn connect_tcp(node: SocketAddr, source: Option<IpAddr>) -> std::io::Result<TcpStream> {
    let Some(source) = source else { return TcpStream::connect(node).await };
    let socket = match node {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.bind(SocketAddr::new(source, 0))?;
    socket.connect(node).await
}
