//! A client of Mosaic servers, over QUIC or TCP. It knows a server by its key alone, and is known by its own where it has one.

mod verifier;

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use bytes::BytesMut;
use heliograph_mosaic_wire::{
    HEADER_BYTES, MalformedMessage, MessageHeader, MosaicMessage, PublicKey, SecretKey,
    self_signed_cert,
};
use quinn::{Endpoint, TransportConfig, VarInt, crypto::rustls::QuicClientConfig};
use rustls::{ClientConfig, crypto::ring::default_provider, version::TLS13};
use rustls_pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;

use self::verifier::PinnedKeyVerifier;

/// By which the protocol is named in TLS.
const ALPN: &[u8] = b"mosaic";
/// The name that all servers' certificates have.
const SERVER_NAME: &str = "mosaic";
/// Whoever follows somebody hears nothing for long.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Why a server did not answer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MosaicClientError {
    /// The server is gone, or cannot be reached, or has another key.
    #[error("the connection to the server ended")]
    Io(#[from] io::Error),
    /// The address cannot be connected to.
    #[error("cannot connect to the server")]
    Connect(#[from] quinn::ConnectError),
    /// The same as `Io`, over QUIC.
    #[error("the connection to the server ended")]
    ConnectionLost(#[from] quinn::ConnectionError),
    /// What it said is no message.
    #[error(transparent)]
    Malformed(#[from] MalformedMessage),
}

/// A connection to a server.
pub struct MosaicConnection {
    transport: Transport,
    server_key: PublicKey,
}

enum Transport {
    Quic(quinn::Connection, Endpoint),
    /// Each question has a connection of its own: on one alone answers would wait for each other.
    Tcp(SocketAddr, TlsConnector),
}

impl MosaicConnection {
    /// Connects to the server that has this key, as somebody who has that one, or as nobody. Must be called within a tokio
    /// runtime.
    ///
    /// # Errors
    /// Where it cannot be reached, or has another key.
    ///
    /// # Panics
    /// Where the library of TLS does not know Ed25519.
    pub async fn connect(
        address: SocketAddr,
        server_key: PublicKey,
        client_key: Option<&SecretKey>,
    ) -> Result<Self, MosaicClientError> {
        let crypto = QuicClientConfig::try_from(tls_config(server_key, client_key))
            .expect("it speaks TLS 1.3");
        let mut config = quinn::ClientConfig::new(Arc::new(crypto));
        let mut transport = TransportConfig::default();
        transport
            .keep_alive_interval(Some(KEEP_ALIVE_INTERVAL))
            .max_concurrent_uni_streams(VarInt::from_u32(0));
        config.transport_config(Arc::new(transport));
        let bind_addr = if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let mut endpoint = Endpoint::client(bind_addr.parse().expect("it is an address"))?;
        endpoint.set_default_client_config(config);
        let connection = endpoint.connect(address, SERVER_NAME)?.await?;
        Ok(Self { transport: Transport::Quic(connection, endpoint), server_key })
    }

    /// The same over TCP, for networks that let no UDP through.
    ///
    /// # Errors
    /// See [`MosaicConnection::connect`].
    ///
    /// # Panics
    /// See [`MosaicConnection::connect`].
    pub async fn connect_tcp(
        address: SocketAddr,
        server_key: PublicKey,
        client_key: Option<&SecretKey>,
    ) -> Result<Self, MosaicClientError> {
        let connector = TlsConnector::from(Arc::new(tls_config(server_key, client_key)));
        // Whether it is the right one is better known before anything is said.
        connect_tls(address, &connector).await?.shutdown().await?;
        Ok(Self { transport: Transport::Tcp(address, connector), server_key })
    }

    /// The key of the server.
    pub fn server_key(&self) -> PublicKey {
        self.server_key
    }

    /// Says something on a stream of its own, where the answers come.
    ///
    /// # Errors
    /// Where the connection has ended.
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

    /// Says goodbye, and waits until the server has heard it.
    pub async fn close(self) {
        if let Transport::Quic(connection, endpoint) = self.transport {
            connection.close(VarInt::from_u32(0), b"");
            endpoint.wait_idle().await;
        }
    }
}

fn tls_config(server_key: PublicKey, client_key: Option<&SecretKey>) -> ClientConfig {
    let provider = Arc::new(default_provider());
    let verifier = Arc::new(PinnedKeyVerifier::new(server_key, &provider));
    let config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .expect("it speaks TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match client_key.map(self_signed_cert) {
        None => config.with_no_client_auth(),
        Some((certificate, key)) => config
            .with_client_auth_cert(vec![certificate], key.into())
            .expect("the certificate is made of the key"),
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
    let name = ServerName::try_from(SERVER_NAME).expect("it is a name");
    connector.connect(name, tcp).await
}

trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A stream of messages in both directions.
pub struct MessageStream(Box<dyn Io>);

impl MessageStream {
    /// One that somebody else has opened and secured.
    pub fn new(io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Self {
        Self(Box::new(io))
    }

    /// Says something more.
    ///
    /// # Errors
    /// Where the stream has ended.
    pub async fn send(&mut self, message: &MosaicMessage) -> Result<(), MosaicClientError> {
        let mut bytes = BytesMut::new();
        message.encode(&mut bytes);
        self.0.write_all(&bytes).await?;
        Ok(self.0.flush().await?)
    }

    /// What the server says next. Not cancel-safe: a message that was half read is lost.
    ///
    /// # Errors
    /// Where the stream has ended, or what came is no message.
    pub async fn recv(&mut self) -> Result<MosaicMessage, MosaicClientError> {
        let mut header = [0; HEADER_BYTES];
        self.0.read_exact(&mut header).await?;
        let header = MessageHeader::parse(header);
        let mut body = vec![0; header.body_len()?];
        self.0.read_exact(&mut body).await?;
        Ok(MosaicMessage::parse(header, body.into())?)
    }
}
