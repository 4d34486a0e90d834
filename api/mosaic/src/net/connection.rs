//! Client connections over QUIC and TCP.
//!
//! A QUIC client opens any number of independent streams. A TCP client has a single stream.

use std::{
    pin::pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

use heliograph_mosaic_wire::{PublicKey, cert_public_key};
use heliograph_server::{ClientAddr, ConnectionContext, Io, MemoryBudget, QuicConnection};
use tokio::{
    sync::Semaphore,
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    access::ReaderContext,
    net::{stream, websocket::AuthChallenge},
    state::MosaicState,
};

/// Maximum number of subscriptions per connection.
const MAX_SUBSCRIPTIONS: usize = 64;
/// Time after which a QUIC connection without open streams is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for reading or writing one 16 KiB chunk of a message. A 12 kbit/s link needs 11 s.
pub(crate) const IO_TIMEOUT: Duration = Duration::from_secs(90);
/// Time allowed for a closing connection to deliver its final messages.
const CLOSE_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The state of one connected client.
pub(crate) struct Client {
    /// The public key that the client has authenticated with, if any.
    pub(crate) key: OnceLock<PublicKey>,
    /// The challenge that a WebSocket client can sign to authenticate.
    pub(crate) challenge: Option<AuthChallenge>,
    pub(crate) addr: ClientAddr,
    pub(crate) budget: MemoryBudget,
    /// Permits that limit the connection to `MAX_SUBSCRIPTIONS` subscriptions.
    pub(crate) subscription_permits: Arc<Semaphore>,
    /// A token that is cancelled when the connection is closing and the client must reconnect.
    pub(crate) draining: CancellationToken,
    /// Whether end of input means that the client has disconnected. A QUIC client can keep reading
    /// a half-closed stream.
    pub(crate) is_single_stream: bool,
}

impl Client {
    /// Creates an unauthenticated client with a single stream.
    pub(crate) fn new(addr: ClientAddr, budget: MemoryBudget) -> Self {
        Self {
            key: OnceLock::new(),
            challenge: None,
            addr,
            budget,
            subscription_permits: Arc::new(Semaphore::new(MAX_SUBSCRIPTIONS)),
            draining: CancellationToken::new(),
            is_single_stream: true,
        }
    }

    /// Creates a client that is authenticated by the connection's TLS certificate, if there is one.
    fn from_connection(conn: &ConnectionContext, is_single_stream: bool) -> Self {
        let key =
            conn.certificate().and_then(cert_public_key).map(OnceLock::from).unwrap_or_default();
        Self { key, is_single_stream, ..Self::new(conn.client_addr(), conn.budget().clone()) }
    }

    /// Returns the access control context for one read request by this client.
    pub(crate) fn reader(&self) -> ReaderContext<'_> {
        ReaderContext::new(self.key.get(), &self.addr)
    }

    /// Verifies the client's signature of the challenge. Returns `true` if the signature
    /// authenticates the client.
    pub(crate) fn authenticate(&self, signature: &[u8; 64]) -> bool {
        let verified = self
            .challenge
            .as_ref()
            .filter(|challenge| challenge.key.verify(challenge.nonce.as_bytes(), signature));
        verified.is_some_and(|challenge| self.key.set(challenge.key).is_ok())
    }
}

/// Serves a TCP connection until it closes.
pub(crate) async fn serve_tcp(
    stream: Box<dyn Io>,
    conn: ConnectionContext,
    state: Arc<MosaicState>,
) {
    let client = Arc::new(Client::from_connection(&conn, true));
    let draining = client.draining.clone();
    let mut task = pin!(stream::serve(stream, client, state, IO_TIMEOUT));
    tokio::select! {
        biased; // A finished stream needs no shutdown notice.
        () = &mut task => return,
        () = conn.drain_requested() => draining.cancel(),
    }
    let _ = timeout(CLOSE_GRACE_PERIOD, task).await;
}

/// Serves a QUIC connection until it closes.
pub(crate) async fn serve_quic(
    quic: QuicConnection,
    conn: ConnectionContext,
    state: Arc<MosaicState>,
) {
    let client = Arc::new(Client::from_connection(&conn, false));
    let mut streams = JoinSet::new();
    let mut drain_requested = pin!(conn.drain_requested());
    loop {
        tokio::select! {
            biased; // Do not accept new streams while draining.
            () = &mut drain_requested => break,
            Some(_) = streams.join_next() => {}
            stream = quic.accept_bi() => {
                let Some(stream) = stream else { return };
                let task = stream::serve(stream, Arc::clone(&client), Arc::clone(&state), IO_TIMEOUT);
                streams.spawn(state.cpu.limit(client.addr, Box::pin(task)));
            }
            () = sleep(IDLE_TIMEOUT), if streams.is_empty() => break,
        }
    }
    client.draining.cancel();
    let graceful_close = async {
        while streams.join_next().await.is_some() {}
        // The client closes the connection after it has read the final messages.
        while quic.accept_bi().await.is_some() {}
    };
    let _ = timeout(CLOSE_GRACE_PERIOD, graceful_close).await;
    quic.close(0, "");
}
