//! Connections to client ports, with TLS or without.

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
        crypto::ring,
        pki_types::{CertificateDer, ServerName, pem::PemObject as _},
    },
};

/// Whether a client port speaks TLS.
#[derive(Clone)]
pub enum TlsMode {
    /// It does not.
    Plain,
    /// It does, with a certificate of an authority that is trusted.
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
    /// TLS 1.2 or 1.3 with the certificate authorities of a PEM text alone.
    ///
    /// # Errors
    /// When it holds something that is no authority's certificate.
    pub fn from_ca_pem(pem: &[u8]) -> anyhow::Result<Self> {
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(pem) {
            roots.add(certificate?)?;
        }
        let provider = Arc::new(ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Self::Tls(TlsConnector::from(Arc::new(config))))
    }

    /// Connects to `node`, from `source` where that is given.
    pub(super) async fn connect(
        &self,
        node: SocketAddr,
        source: Option<IpAddr>,
    ) -> std::io::Result<BoxedStream> {
        let tcp = connect_tcp(node, source).await?;
        // What is timed is the relay, not Nagle's algorithm.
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

/// A connection, encrypted or not.
pub(super) type BoxedStream = Box<dyn AsyncStream>;

/// What a connection can do.
pub(super) trait AsyncStream:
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
