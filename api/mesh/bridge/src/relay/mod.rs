//! The relay: MQTT in binary messages of a WebSocket, as over TCP.
//!
//! - `address`: where it is. `session`: what we say to it; pure.

mod session;
mod url;

use std::{fs, io, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{SinkExt as _, StreamExt as _};
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName, pem::PemObject as _};
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::TlsConnector;
use tokio_tungstenite::{
    WebSocketStream, client_async_with_config,
    tungstenite::{
        Error as WebSocketError, Message,
        client::IntoClientRequest as _,
        http::{HeaderValue, header::SEC_WEBSOCKET_PROTOCOL},
        protocol::WebSocketConfig,
    },
};

pub(crate) use self::{
    session::{Credentials, MqttEvent, MqttSession, SessionError},
    url::RelayUrl,
};

use crate::Duplex;

/// The whole way: name, TCP, TLS and WebSocket, over a slow mobile network.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest message of a relay that is read: many of its packets.
const MAX_MESSAGE_BYTES: usize = 64 * 1024;
/// How long it may take nothing of what is written to it.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Why there is no connection, and what helps.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error("it does not answer")]
    Timeout,
    #[error("it is at a public address: its password would go there in clear, so use wss://")]
    PlaintextToPublicAddress,
    #[error("it speaks no MQTT there: is it a Heliograph node with `mesh` in its settings? ({0})")]
    Upgrade(WebSocketError),
    #[error("its certificate is not good: {0} (--ca-file names an authority of your own)")]
    Certificate(io::Error),
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// A file that names no authorities.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CaFileError {
    /// It cannot be read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// It can, and says nothing.
    #[error("it holds no certificates in PEM")]
    NoCertificate,
}

/// Trusts the authorities that browsers trust, or those of a file alone.
pub(crate) fn tls_connector(ca_file: Option<&Path>) -> Result<TlsConnector, CaFileError> {
    let mut roots = RootCertStore::empty();
    match ca_file {
        None => roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned()),
        Some(path) => {
            for certificate in CertificateDer::pem_slice_iter(&fs::read(path)?) {
                let certificate = certificate.map_err(|_| CaFileError::NoCertificate)?;
                roots.add(certificate).map_err(|_| CaFileError::NoCertificate)?;
            }
            if roots.is_empty() {
                return Err(CaFileError::NoCertificate);
            }
        }
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("ring offers TLS 1.2 and 1.3")
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(TlsConnector::from(Arc::new(config)))
}

/// A connection to a relay.
pub(crate) struct RelaySocket(WebSocketStream<Box<dyn Duplex>>);

impl RelaySocket {
    /// Opens one.
    pub(crate) async fn connect(
        relay: &RelayUrl,
        tls: &TlsConnector,
    ) -> Result<Self, ConnectError> {
        timeout(CONNECT_TIMEOUT, Self::dial(relay, tls)).await.unwrap_or(Err(ConnectError::Timeout))
    }

    async fn dial(relay: &RelayUrl, tls: &TlsConnector) -> Result<Self, ConnectError> {
        let tcp = TcpStream::connect((relay.bare_host(), relay.port)).await?;
        tcp.set_nodelay(true)?;
        if !relay.is_tls && !url::is_private(tcp.peer_addr()?.ip()) {
            return Err(ConnectError::PlaintextToPublicAddress);
        }
        let stream: Box<dyn Duplex> = if relay.is_tls {
            let name = ServerName::try_from(relay.bare_host().to_owned());
            let name = name.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
            Box::new(tls.connect(name, tcp).await.map_err(tls_error)?)
        } else {
            Box::new(tcp)
        };
        let mut request = relay.to_string().into_client_request().map_err(ConnectError::Upgrade)?;
        request.headers_mut().insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("mqtt"));
        let config = WebSocketConfig::default()
            .max_message_size(Some(MAX_MESSAGE_BYTES))
            .max_frame_size(Some(MAX_MESSAGE_BYTES));
        match client_async_with_config(request, stream, Some(config)).await {
            Ok((socket, _)) => Ok(Self(socket)),
            Err(WebSocketError::Io(error)) => Err(error.into()),
            Err(error) => Err(ConnectError::Upgrade(error)),
        }
    }

    /// What comes next; `None` at the end. Cancel-safe.
    pub(crate) async fn read(&mut self) -> Option<Bytes> {
        loop {
            match self.0.next().await? {
                Ok(Message::Binary(bytes)) => return Some(bytes),
                // Pings are answered by the library.
                Ok(Message::Ping(_) | Message::Pong(_)) => {}
                _ => return None,
            }
        }
    }

    /// Writes all of it, or says that it did not.
    pub(crate) async fn write(&mut self, bytes: Bytes) -> Result<(), SessionError> {
        if bytes.is_empty() {
            return Ok(());
        }
        let result = timeout(WRITE_TIMEOUT, self.0.send(Message::Binary(bytes))).await;
        result.map_err(|_| SessionError::Timeout)?.map_err(|_| SessionError::Closed)
    }

    /// Says that nothing follows.
    pub(crate) async fn close(mut self) {
        // Whoever is gone takes no last words.
        let _ = self.0.close(None).await;
    }
}

fn tls_error(error: io::Error) -> ConnectError {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match inner {
        Some(rustls::Error::InvalidCertificate(_)) => ConnectError::Certificate(error),
        _ => ConnectError::Io(error),
    }
}
