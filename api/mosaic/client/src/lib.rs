//! A client of Mosaic servers, over QUIC or TCP. It knows a server by its key alone, and is known by its own where it has one.

mod pinned;

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use bytes::BytesMut;
use heliograph_mosaic_wire::{
    HEAD_BYTES, Head, Malformed, Message, PublicKey, SecretKey, certificate,
};
use quinn::{Endpoint, TransportConfig, VarInt, crypto::rustls::QuicClientConfig};
use rustls::{ClientConfig, crypto::ring::default_provider, version::TLS13};
use rustls_pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;

use self::pinned::Pinned;

/// By which the protocol is named in TLS.
const PROTOCOL: &[u8] = b"mosaic";
/// The name that all servers' certificates have.
const NAME: &str = "mosaic";
/// Whoever follows somebody hears nothing for long.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// Why a server did not answer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The server is gone, or cannot be reached, or has another key.
    #[error("the connection to the server ended")]
    Io(#[from] io::Error),
    /// The address cannot be connected to.
    #[error("cannot connect to the server")]
    Connect(#[from] quinn::ConnectError),
    /// The same as `Io`, over QUIC.
    #[error("the connection to the server ended")]
    Ended(#[from] quinn::ConnectionError),
    /// What it said is no message.
    #[error(transparent)]
    Malformed(#[from] Malformed),
}

/// A connection to a server.
pub struct Connection {
    way: Way,
    server: PublicKey,
}

enum Way {
    Quic(quinn::Connection, Endpoint),
    /// Each question has a connection of its own: on one alone answers would wait for each other.
    Tcp(SocketAddr, TlsConnector),
}

impl Connection {
    /// Connects to the server that has this key, as somebody who has that one, or as nobody. Must be called within a tokio
    /// runtime.
    ///
    /// # Errors
    /// Where it cannot be reached, or has another key.
    ///
    /// # Panics
    /// Where the library of TLS does not know Ed25519.
    pub async fn open(
        address: SocketAddr,
        server: PublicKey,
        own: Option<&SecretKey>,
    ) -> Result<Self, Error> {
        let crypto = QuicClientConfig::try_from(tls(server, own)).expect("it speaks TLS 1.3");
        let mut config = quinn::ClientConfig::new(Arc::new(crypto));
        let mut transport = TransportConfig::default();
        transport
            .keep_alive_interval(Some(KEEP_ALIVE))
            .max_concurrent_uni_streams(VarInt::from_u32(0));
        config.transport_config(Arc::new(transport));
        let any = if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let mut endpoint = Endpoint::client(any.parse().expect("it is an address"))?;
        endpoint.set_default_client_config(config);
        let connection = endpoint.connect(address, NAME)?.await?;
        Ok(Self { way: Way::Quic(connection, endpoint), server })
    }

    /// The same over TCP, for networks that let no UDP through.
    ///
    /// # Errors
    /// See [`Connection::open`].
    ///
    /// # Panics
    /// See [`Connection::open`].
    pub async fn open_tcp(
        address: SocketAddr,
        server: PublicKey,
        own: Option<&SecretKey>,
    ) -> Result<Self, Error> {
        let connector = TlsConnector::from(Arc::new(tls(server, own)));
        // Whether it is the right one is better known before anything is said.
        secure(address, &connector).await?.shutdown().await?;
        Ok(Self { way: Way::Tcp(address, connector), server })
    }

    /// The key of the server.
    pub fn server(&self) -> PublicKey {
        self.server
    }

    /// Says something on a stream of its own, where the answers come.
    ///
    /// # Errors
    /// Where the connection has ended.
    pub async fn ask(&self, message: &Message) -> Result<Stream, Error> {
        let io: Box<dyn Io> = match &self.way {
            Way::Quic(connection, _) => {
                let (send, receive) = connection.open_bi().await?;
                Box::new(tokio::io::join(receive, send))
            }
            Way::Tcp(address, connector) => Box::new(secure(*address, connector).await?),
        };
        let mut stream = Stream(io);
        stream.say(message).await?;
        Ok(stream)
    }

    /// Says goodbye, and waits until the server has heard it.
    pub async fn close(self) {
        if let Way::Quic(connection, endpoint) = self.way {
            connection.close(VarInt::from_u32(0), b"");
            endpoint.wait_idle().await;
        }
    }
}

fn tls(server: PublicKey, own: Option<&SecretKey>) -> ClientConfig {
    let provider = Arc::new(default_provider());
    let pinned = Arc::new(Pinned::new(server, &provider));
    let tls = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .expect("it speaks TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(pinned);
    let mut tls = match own.map(certificate) {
        None => tls.with_no_client_auth(),
        Some((certificate, key)) => tls
            .with_client_auth_cert(vec![certificate], key.into())
            .expect("the certificate is made of the key"),
    };
    tls.alpn_protocols = vec![PROTOCOL.to_vec()];
    tls
}

async fn secure(
    address: SocketAddr,
    connector: &TlsConnector,
) -> io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    let tcp = TcpStream::connect(address).await?;
    tcp.set_nodelay(true)?;
    let name = ServerName::try_from(NAME).expect("it is a name");
    connector.connect(name, tcp).await
}

trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A stream of messages in both directions.
pub struct Stream(Box<dyn Io>);

impl Stream {
    /// One that somebody else has opened and secured.
    pub fn over(io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Self {
        Self(Box::new(io))
    }

    /// Says something more.
    ///
    /// # Errors
    /// Where the stream has ended.
    pub async fn say(&mut self, message: &Message) -> Result<(), Error> {
        let mut bytes = BytesMut::new();
        message.write(&mut bytes);
        self.0.write_all(&bytes).await?;
        Ok(self.0.flush().await?)
    }

    /// What the server says next. Not cancel-safe: a message that was half read is lost.
    ///
    /// # Errors
    /// Where the stream has ended, or what came is no message.
    pub async fn next(&mut self) -> Result<Message, Error> {
        let mut head = [0; HEAD_BYTES];
        self.0.read_exact(&mut head).await?;
        let head = Head::read(head);
        let mut body = vec![0; head.body_bytes()?];
        self.0.read_exact(&mut body).await?;
        Ok(Message::read(head, body.into())?)
    }
}
