//! A Mosaic client for QUIC and TCP.
//!
//! The client authenticates a server by its public key alone, and can optionally present its own
//! key. [`Pager`] reads all records that match a filter, and [`MosaicConnection::update_inbox`]
//! deletes private messages and blocks their senders.
//!
//! # Example
//!
//! Exchange greetings on a [`MessageStream`]. Here, an in-memory pipe replaces the network. With a
//! real server, call [`MosaicConnection::connect`] and then [`MosaicConnection::request`], which
//! sends the first message and returns the stream.
//!
//! ```
//! use heliograph_mosaic_client::MessageStream;
//! use heliograph_mosaic_wire::{MosaicMessage, ResultCode, VERSION};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let (client, server) = tokio::io::duplex(1024);
//! let (mut client, mut server) = (MessageStream::new(client), MessageStream::new(server));
//!
//! client.send(&MosaicMessage::Hello(VERSION, vec![1])).await?;
//! if let MosaicMessage::Hello(version, applications) = server.recv().await? {
//!     server.send(&MosaicMessage::HelloAck(ResultCode::SUCCESS, version, applications)).await?;
//! }
//! # drop(server);
//! let response = client.recv().await?;
//! assert_eq!(response, MosaicMessage::HelloAck(ResultCode::SUCCESS, VERSION, vec![1]));
//! # Ok(())
//! # }
//! ```

mod inbox;
mod pager;
mod verifier;

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use bytes::BytesMut;
use heliograph_mosaic_wire::{
    HEADER_BYTES, MalformedMessage, MessageHeader, MosaicMessage, PublicKey, ResultCode, SecretKey,
    self_signed_cert,
};
use quinn::{Endpoint, TransportConfig, VarInt, crypto::rustls::QuicClientConfig};
use rustls::{ClientConfig, version::TLS13};
use rustls_pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;

pub use self::pager::Pager;
use self::verifier::PinnedKeyVerifier;

/// ALPN protocol id of Mosaic.
const ALPN: &[u8] = b"mosaic";
/// The server name in every Mosaic server certificate.
const SERVER_NAME: &str = "mosaic";
/// Interval between QUIC keep-alives, which are needed because subscriptions can be idle for a long
/// time.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// An error communicating with a Mosaic server.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MosaicClientError {
    /// An I/O error. The server disconnected, is unreachable or has an unexpected key.
    #[error("connection to the Mosaic server failed")]
    Io(#[from] io::Error),
    /// A QUIC connection to the address could not be started.
    #[error("cannot connect to the Mosaic server")]
    Connect(#[from] quinn::ConnectError),
    /// The QUIC connection failed or was closed.
    #[error("connection to the Mosaic server failed")]
    ConnectionLost(#[from] quinn::ConnectionError),
    /// The server sent a malformed message.
    #[error(transparent)]
    Malformed(#[from] MalformedMessage),
    /// The server sent a record that has an invalid signature or does not match the query.
    #[error("the server returned an invalid or unrequested record")]
    InvalidRecord,
    /// The server rejected the request with this result code.
    #[error("the server rejected the request with the result code {}", .0.0)]
    Rejected(ResultCode),
}

/// A connection to a Mosaic server.
pub struct MosaicConnection {
    transport: Transport,
    server_key: PublicKey,
}

enum Transport {
    Quic(quinn::Connection, Endpoint),
    /// TLS over TCP. Each request opens its own connection, so that a slow response does not delay
    /// other requests.
    Tcp(SocketAddr, TlsConnector),
}

impl MosaicConnection {
    /// Connects over QUIC to the server with public key `server_key`. The client is anonymous
    /// unless `client_key` is given.
    ///
    /// Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// Returns an error if the server is unreachable or has a different key.
    ///
    /// # Panics
    /// Panics if the TLS library does not support Ed25519.
    pub async fn connect(
        address: SocketAddr,
        server_key: PublicKey,
        client_key: Option<&SecretKey>,
    ) -> Result<Self, MosaicClientError> {
        let crypto = QuicClientConfig::try_from(tls_config(server_key, client_key))
            .expect("the ring provider supports TLS 1.3");
        let mut config = quinn::ClientConfig::new(Arc::new(crypto));
        let mut transport = TransportConfig::default();
        transport
            .keep_alive_interval(Some(KEEP_ALIVE_INTERVAL))
            .max_concurrent_uni_streams(VarInt::from_u32(0));
        config.transport_config(Arc::new(transport));
        let bind_addr = if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let endpoint = Endpoint::client(bind_addr.parse().expect("the wildcard address is valid"))?;
        let connection = endpoint.connect_with(config, address, SERVER_NAME)?.await?;
        Ok(Self { transport: Transport::Quic(connection, endpoint), server_key })
    }

    /// Connects to a server over TLS and TCP, for networks that block UDP.
    ///
    /// # Errors
    /// Returns an error if the server is unreachable or its key is not `server_key`.
    ///
    /// # Panics
    /// Panics if the TLS library does not support Ed25519.
    pub async fn connect_tcp(
        address: SocketAddr,
        server_key: PublicKey,
        client_key: Option<&SecretKey>,
    ) -> Result<Self, MosaicClientError> {
        let connector = TlsConnector::from(Arc::new(tls_config(server_key, client_key)));
        // Open and close one TLS connection now, so that a wrong server key is detected before the
        // first request.
        connect_tls(address, &connector).await?.shutdown().await?;
        Ok(Self { transport: Transport::Tcp(address, connector), server_key })
    }

    /// Returns the server's public key.
    pub fn server_key(&self) -> PublicKey {
        self.server_key
    }

    /// Sends a message on a new stream and returns that stream for reading the responses.
    ///
    /// # Errors
    /// Returns an error if the stream cannot be opened or the connection is lost.
    pub async fn request(
        &self,
        message: &MosaicMessage,
    ) -> Result<MessageStream, MosaicClientError> {
        let io: Box<dyn Io> = match &self.transport {
            Transport::Quic(connection, _) => {
                let (send, recv) = connection.open_bi().await?;
                Box::new(tokio::io::join(recv, send))
            }
            Transport::Tcp(address, connector) => Box::new(connect_tls(*address, connector).await?),
        };
        let mut stream = MessageStream(io);
        stream.send(message).await?;
        Ok(stream)
    }

    /// Closes the connection and waits for the close to reach the server.
    pub async fn close(self) {
        if let Transport::Quic(connection, endpoint) = self.transport {
            connection.close(VarInt::from_u32(0), b"");
            endpoint.wait_idle().await;
        }
    }
}

fn tls_config(server_key: PublicKey, client_key: Option<&SecretKey>) -> ClientConfig {
    let provider = heliograph_tls::provider();
    let verifier = PinnedKeyVerifier(server_key, provider.signature_verification_algorithms);
    let config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .expect("the ring provider supports TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match client_key.map(self_signed_cert) {
        None => config.with_no_client_auth(),
        Some((certificate, key)) => config
            .with_client_auth_cert(vec![certificate], key.into())
            .expect("the certificate was generated from this key"),
    };
    config.alpn_protocols = vec![ALPN.to_vec()];
    config
}

async fn connect_tls(
    address: SocketAddr,
    connector: &TlsConnector,
) -> io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    let tcp = TcpStream::connect(address).await?;
    tcp.set_nodelay(true)?;
    let name = ServerName::try_from(SERVER_NAME).expect("`mosaic` is a valid DNS name");
    connector.connect(name, tcp).await
}

trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A bidirectional stream of Mosaic messages.
pub struct MessageStream(Box<dyn Io>);

impl MessageStream {
    /// Wraps a stream that the caller has already connected and secured.
    pub fn new(io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Self {
        Self(Box::new(io))
    }

    /// Sends a message on this stream.
    ///
    /// # Errors
    /// Returns an error if the stream is closed.
    pub async fn send(&mut self, message: &MosaicMessage) -> Result<(), MosaicClientError> {
        let mut bytes = BytesMut::new();
        message.encode(&mut bytes);
        self.0.write_all(&bytes).await?;
        Ok(self.0.flush().await?)
    }

    /// Receives the next message. Not cancel-safe: a partially read message is lost.
    ///
    /// # Errors
    /// Returns an error if the stream is closed or the message is malformed.
    pub async fn recv(&mut self) -> Result<MosaicMessage, MosaicClientError> {
        let mut header = [0; HEADER_BYTES];
        self.0.read_exact(&mut header).await?;
        let header = MessageHeader::parse(header);
        let mut body = vec![0; header.body_len()?];
        self.0.read_exact(&mut body).await?;
        Ok(MosaicMessage::parse(header, body.into())?)
    }
}
