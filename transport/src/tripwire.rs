//! Fast crash detection with a tripwire, which is an idle TCP connection between two nodes.
//!
//! When a process exits for any reason, the kernel closes its sockets. The other node sees the TCP
//! connection close within milliseconds, while QUIC would wait for its idle timeout. A tripwire
//! carries no application data. It is authenticated by a random token that the nodes exchanged over
//! QUIC.
//!
//! If a node closes a tripwire but keeps running, it first sends a goodbye byte. Dropping a
//! [`Tripwire`] does this, so no error path can forget it. A tripwire that closes without this byte
//! means that the peer's process exited.
//!
//! The dialer sends `HGTW`, the version byte 1 and the 32-byte token, and the peer responds with
//! `K`. The goodbye byte is `B`.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use heliograph_tasks::Supervisor;
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use subtle::ConstantTimeEq;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket, TcpStream},
    sync::mpsc,
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use crate::handshake_slots::HandshakePermit;

/// The first bytes that a node sends on a new tripwire (the TCP connection for crash detection).
/// The last of these bytes is the protocol version. The node sends its authentication token next.
const PREFACE: &[u8; 5] = b"HGTW\x01";

/// Byte that the listening node sends to confirm that the connecting node's authentication token is
/// valid.
const ACCEPTED: u8 = b'K';

/// Byte that a node sends before it deliberately closes a tripwire (the TCP connection for crash
/// detection). It tells the peer that the node's process has not exited.
const BYE: u8 = b'B';

/// Timeout for opening and authenticating a tripwire (the TCP connection for crash detection). 2 s
/// is enough for two round trips on any cluster network.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval between TCP keepalive packets. 30 s is short enough to prevent firewalls from closing
/// the idle connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// Delay after a failed accept. Without free file descriptors, an immediate retry would fail again.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// A secret that authenticates a tripwire (the TCP connection for crash detection) and links it to
/// a QUIC connection. It is never logged.
#[derive(Clone, derive_more::Debug)]
#[debug("Token(…)")]
pub(crate) struct Token([u8; Self::BYTES]);

impl Token {
    /// Token length. 32 random bytes cannot be guessed.
    pub(crate) const BYTES: usize = 32;

    pub(crate) fn new(bytes: [u8; Self::BYTES]) -> Self {
        Self(bytes)
    }

    /// Generates a token from the operating system's random number generator.
    pub(crate) fn random() -> Result<Self, getrandom::Error> {
        let mut bytes = [0; Self::BYTES];
        getrandom::fill(&mut bytes)?;
        Ok(Self(bytes))
    }

    /// Returns the secret bytes for sending to the peer.
    pub(crate) fn expose(&self) -> &[u8; Self::BYTES] {
        &self.0
    }
}

impl PartialEq for Token {
    fn eq(&self, other: &Self) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

impl Eq for Token {}

/// The reason that a tripwire (the TCP connection for crash detection) closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TripwireEnd {
    /// The peer's process has exited. The TCP connection closed without the goodbye byte that a
    /// running process sends first.
    Broken,
    /// The peer closed the TCP connection deliberately, or the network failed. The peer's process
    /// may still be running.
    Lost,
}

/// One end of a tripwire. Sends the goodbye byte when dropped, unless this node is shutting down.
pub(crate) struct Tripwire {
    stream: TcpStream,
    /// Canceled when this node shuts down.
    shutdown: CancellationToken,
}

impl Tripwire {
    fn new(stream: TcpStream, shutdown: &CancellationToken) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        let keepalive =
            TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL).with_interval(KEEPALIVE_INTERVAL);
        SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
        Ok(Self { stream, shutdown: shutdown.clone() })
    }

    /// Waits until the tripwire closes. The result shows whether the peer's process exited.
    pub(crate) async fn wait_for_close(&mut self) -> TripwireEnd {
        match self.stream.read_u8().await {
            // The peer sent its goodbye byte or unexpected data. In both cases, the peer's process
            // was still running.
            Ok(_) => TripwireEnd::Lost,
            Err(error) => match error.kind() {
                io::ErrorKind::UnexpectedEof
                | io::ErrorKind::ConnectionReset
                | io::ErrorKind::BrokenPipe => TripwireEnd::Broken,
                // Other errors, such as a timeout or an unreachable host, indicate a network
                // problem. They do not show that the peer's process exited.
                _ => TripwireEnd::Lost,
            },
        }
    }

    /// Tells the peer that this node keeps running. Does nothing if this node is shutting down.
    pub(crate) fn send_bye(&self) {
        if !self.shutdown.is_cancelled() {
            // The socket's send buffer has room, because the tripwire carries no data. An error can
            // be ignored, because it means that the connection is already closed.
            let _ = SockRef::from(&self.stream).send(&[BYE]);
        }
    }
}

impl Drop for Tripwire {
    fn drop(&mut self) {
        self.send_bye();
    }
}

/// Accepts tripwires (TCP connections for crash detection) from peers. Each connection must present
/// an authentication token that was registered with this listener.
pub(crate) struct Listener {
    listener: TcpListener,
    expected: Mutex<Vec<(Token, mpsc::Sender<Tripwire>)>>,
}

/// Receives the tripwires (TCP connections for crash detection) that authenticate with one token.
/// Dropping this value makes the token invalid.
pub(crate) struct TokenRegistration {
    listener: Arc<Listener>,
    token: Token,
    streams: mpsc::Receiver<Tripwire>,
}

impl Listener {
    /// Binds the listener. Must be called within a Tokio runtime.
    pub(crate) fn bind(address: SocketAddr) -> io::Result<Self> {
        /// Listen backlog, as in the standard library.
        const BACKLOG: u32 = 128;
        let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        if address.is_ipv6() && address.ip().is_unspecified() {
            SockRef::from(&socket).set_only_v6(false)?;
        }
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        Ok(Self { listener: socket.listen(BACKLOG)?, expected: Mutex::default() })
    }

    /// Registers `token`, so that a peer can use it to authenticate a tripwire (the TCP connection
    /// for crash detection). The returned registration receives the authenticated connections. At
    /// most one connection can wait there at a time.
    pub(crate) fn register(self: &Arc<Self>, token: Token) -> TokenRegistration {
        let (sender, streams) = mpsc::channel(1);
        self.expected.lock().push((token.clone(), sender));
        TokenRegistration { listener: Arc::clone(self), token, streams }
    }

    /// Accepts and authenticates connections on tasks that `tasks` owns. Drops a connection if
    /// `admit` returns no permit for its address. Never returns.
    pub(crate) async fn run(
        self: Arc<Self>,
        tasks: Supervisor,
        shutdown: CancellationToken,
        mut admit: impl FnMut(SocketAddr) -> Option<HandshakePermit>,
    ) {
        loop {
            match self.listener.accept().await {
                Ok((stream, source)) => {
                    let Some(permit) = admit(source) else { continue };
                    let (listener, shutdown) = (Arc::clone(&self), shutdown.clone());
                    tasks.spawn("tripwire-handshake", async move {
                        let handshake = listener.authenticate(stream, &shutdown);
                        let result = timeout(HANDSHAKE_TIMEOUT, handshake).await;
                        if !matches!(result, Ok(Ok(()))) {
                            tracing::debug!(
                                "closed an incoming TCP connection for crash detection \
                                 (tripwire), because it did not authenticate"
                            );
                        }
                        drop(permit);
                    });
                }
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "failed to accept an incoming TCP connection for crash detection \
                         (tripwire)"
                    );
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }

    async fn authenticate(
        &self,
        mut stream: TcpStream,
        shutdown: &CancellationToken,
    ) -> io::Result<()> {
        let mut hello = [0; PREFACE.len() + Token::BYTES];
        stream.read_exact(&mut hello).await?;
        let (preface, token) = hello.split_at(PREFACE.len());
        let token = Token(token.try_into().expect("the buffer ends with exactly one token"));
        let streams = {
            let expected = self.expected.lock();
            expected
                .iter()
                .find(|(registered, _)| *registered == token)
                .map(|(_, streams)| streams.clone())
        };
        // Reserve space to hand this connection to the token's owner. This fails if another
        // connection with the same token is already waiting.
        let slot = streams.as_ref().and_then(|streams| streams.try_reserve().ok());
        let (true, Some(slot)) = (preface == PREFACE, slot) else {
            return Err(io::ErrorKind::PermissionDenied.into());
        };
        let mut tripwire = Tripwire::new(stream, shutdown)?;
        tripwire.stream.write_all(&[ACCEPTED]).await?;
        slot.send(tripwire);
        Ok(())
    }
}

impl TokenRegistration {
    /// Waits for the next TCP connection that authenticates with this registration's token.
    pub(crate) async fn accept(&mut self) -> Option<Tripwire> {
        self.streams.recv().await
    }
}

impl Drop for TokenRegistration {
    fn drop(&mut self) {
        self.listener.expected.lock().retain(|(token, _)| *token != self.token);
    }
}

/// Opens a tripwire (the TCP connection for crash detection) to `address`, and authenticates it
/// with `token`.
///
/// Uses the IP address of `local` as the source address, unless it is a wildcard address. On a host
/// with several addresses, firewalls expect traffic to come from the configured address.
pub(crate) async fn dial(
    address: SocketAddr,
    local: SocketAddr,
    token: &Token,
    shutdown: &CancellationToken,
) -> io::Result<Tripwire> {
    let connecting = timeout(HANDSHAKE_TIMEOUT, async {
        let mut tripwire = Tripwire::new(connect(address, local).await?, shutdown)?;
        let mut hello = PREFACE.to_vec();
        hello.extend_from_slice(token.expose());
        tripwire.stream.write_all(&hello).await?;
        match tripwire.stream.read_u8().await? {
            ACCEPTED => Ok(tripwire),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    });
    connecting.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

async fn connect(address: SocketAddr, local: SocketAddr) -> io::Result<TcpStream> {
    if local.ip().is_unspecified() || local.is_ipv4() != address.is_ipv4() {
        return TcpStream::connect(address).await;
    }
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.bind(SocketAddr::new(local.ip(), 0))?;
    socket.connect(address).await
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNSPECIFIED_ADDR: SocketAddr =
        SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED), 0);

    async fn open(address: SocketAddr, token: &Token) -> io::Result<Tripwire> {
        dial(address, UNSPECIFIED_ADDR, token, &CancellationToken::new()).await
    }

    /// Starts a listener and opens an authenticated tripwire (the TCP connection for crash
    /// detection) to it. Returns the listener and both ends of the connection.
    async fn connected_pair() -> (Arc<Listener>, SocketAddr, TokenRegistration, Tripwire, Tripwire)
    {
        let listener = Arc::new(Listener::bind(([127, 0, 0, 1], 0).into()).unwrap());
        let address = listener.listener.local_addr().unwrap();
        let (tasks, shutdown) = (Supervisor::default(), CancellationToken::new());
        tokio::spawn(Arc::clone(&listener).run(tasks, shutdown, |_| Some(Arc::new(()))));
        let token = Token::random().unwrap();
        let mut registration = listener.register(token.clone());
        let client = open(address, &token).await.unwrap();
        let server = registration.accept().await.unwrap();
        (listener, address, registration, client, server)
    }

    #[tokio::test]
    async fn tripwire_connects_from_configured_local_address() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        for (local, from) in [("127.0.0.7:9", "127.0.0.7"), ("0.0.0.0:9", "127.0.0.1")] {
            let (client, server) =
                tokio::join!(connect(address, local.parse().unwrap()), listener.accept());
            assert_eq!(server.unwrap().1.ip(), from.parse::<std::net::IpAddr>().unwrap());
            drop(client.unwrap());
        }
    }

    #[tokio::test]
    async fn close_during_shutdown_reports_broken() {
        let (_listener, _, _registration, mut client, server) = connected_pair().await;
        server.shutdown.cancel();
        drop(server);
        assert_eq!(client.wait_for_close().await, TripwireEnd::Broken);
    }

    #[tokio::test]
    async fn close_by_running_node_reports_lost() {
        let (_listener, _, _registration, client, mut server) = connected_pair().await;
        drop(client);
        assert_eq!(server.wait_for_close().await, TripwireEnd::Lost);
    }

    #[tokio::test]
    async fn unregistered_token_is_rejected() {
        let (listener, address, registration, _client, _server) = connected_pair().await;
        let unknown_token = open(address, &Token::random().unwrap()).await;
        assert!(unknown_token.is_err());
        let registered = registration.token.clone();
        drop(registration);
        assert!(open(address, &registered).await.is_err());
        assert!(listener.expected.lock().is_empty());
    }

    #[test]
    fn debug_output_hides_token() {
        assert_eq!(format!("{:?}", Token::new([7; Token::BYTES])), "Token(…)");
    }
}
