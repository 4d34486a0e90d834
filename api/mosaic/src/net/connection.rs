//! A client over QUIC, where it opens streams and each is answered for itself, or over TCP, where it has one.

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

/// Subscriptions of one connection.
const MAX_SUBSCRIPTIONS: usize = 64;
/// After which a connection without a stream ends.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a piece of a message may take: a line of 12 kbit/s needs 11 s.
pub(crate) const IO_TIMEOUT: Duration = Duration::from_secs(90);
/// How long its streams have for their last words, and those to arrive.
const CLOSE_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// Who is connected.
pub(crate) struct Client {
    /// The key that it has shown to have, if it has shown one.
    pub(crate) key: OnceLock<PublicKey>,
    /// How it may still show one.
    pub(crate) challenge: Option<AuthChallenge>,
    pub(crate) addr: ClientAddr,
    pub(crate) budget: MemoryBudget,
    /// Places for subscriptions.
    pub(crate) subscription_permits: Arc<Semaphore>,
    /// Falls when it has to go to another node.
    pub(crate) draining: CancellationToken,
    /// Whether it is gone once it says nothing more: a stream of QUIC can still be listened to.
    pub(crate) is_single_stream: bool,
}

impl Client {
    /// One that has shown no key, and has one stream.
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

    /// Who comes with a certificate, or without one.
    fn from_connection(conn: &ConnectionContext, is_single_stream: bool) -> Self {
        let key =
            conn.certificate().and_then(cert_public_key).map(OnceLock::from).unwrap_or_default();
        Self { key, is_single_stream, ..Self::new(conn.client_addr(), conn.budget().clone()) }
    }

    /// As who it asks.
    pub(crate) fn reader(&self) -> ReaderContext<'_> {
        ReaderContext::new(self.key.get(), &self.addr)
    }

    /// Takes a signature of what it was to sign. Answers whether it is right.
    pub(crate) fn authenticate(&self, signature: &[u8; 64]) -> bool {
        let verified = self
            .challenge
            .as_ref()
            .filter(|challenge| challenge.key.verify(challenge.nonce.as_bytes(), signature));
        verified.is_some_and(|challenge| self.key.set(challenge.key).is_ok())
    }
}

/// Serves a client over TCP to its end.
pub(crate) async fn serve_tcp(
    stream: Box<dyn Io>,
    conn: ConnectionContext,
    state: Arc<MosaicState>,
) {
    let client = Arc::new(Client::from_connection(&conn, true));
    let draining = client.draining.clone();
    let mut task = pin!(stream::serve(stream, client, state, IO_TIMEOUT));
    tokio::select! {
        biased; // who is done needs no farewell
        () = &mut task => return,
        () = conn.drain_requested() => draining.cancel(),
    }
    let _ = timeout(CLOSE_GRACE_PERIOD, task).await;
}

/// Serves a connection to its end.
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
            biased; // whoever has to go begins nothing new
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
        // It closes the connection once it has read them.
        while quic.accept_bi().await.is_some() {}
    };
    let _ = timeout(CLOSE_GRACE_PERIOD, graceful_close).await;
    quic.close(0, "");
}
