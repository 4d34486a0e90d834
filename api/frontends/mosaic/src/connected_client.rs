//! The state of a connected client, on any transport.

use std::sync::{Arc, OnceLock};

use heliograph_mosaic_wire::{PublicKey, cert_public_key};
use heliograph_server::{ClientAddr, ConnectionContext, MemoryBudget};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::{read_access::ReaderContext, stores::Stores};

/// Maximum number of subscriptions per connection.
const MAX_SUBSCRIPTIONS: usize = 64;

/// The public key that a client claims, and the nonce that the client must sign to prove it.
pub(crate) struct AuthChallenge {
    pub(crate) key: PublicKey,
    pub(crate) nonce: String,
}

/// The state of one connected client.
pub(crate) struct Client {
    /// The public key that the client has authenticated with, if any.
    pub(crate) key: OnceLock<PublicKey>,
    /// The authentication challenge for a WebSocket client. The client authenticates by signing it.
    pub(crate) challenge: Option<AuthChallenge>,
    pub(crate) addr: ClientAddr,
    pub(crate) budget: MemoryBudget,
    /// Semaphore with one permit per subscription, which limits the connection to
    /// `MAX_SUBSCRIPTIONS` subscriptions.
    pub(crate) subscription_permits: Arc<Semaphore>,
    /// A token that is cancelled when the connection is closing and the client must reconnect.
    pub(crate) draining: CancellationToken,
    /// Whether the client's transport has only one stream. If so, the end of the stream's input
    /// means that the client has disconnected. This is `false` for QUIC, where a client can stop
    /// sending on a stream and keep reading from that stream.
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
    pub(crate) fn from_connection(conn: &ConnectionContext, is_single_stream: bool) -> Self {
        let key =
            conn.certificate().and_then(cert_public_key).map(OnceLock::from).unwrap_or_default();
        Self { key, is_single_stream, ..Self::new(conn.client_addr(), conn.budget().clone()) }
    }

    /// Returns this client's key and address, with empty caches, for the access checks of one read
    /// request.
    pub(crate) fn reader<'a>(&'a self, stores: &'a Stores) -> ReaderContext<'a> {
        ReaderContext::new(stores, self.key.get(), self.addr)
    }

    /// Verifies the client's signature of the challenge. Returns `true` if the signature
    /// authenticates the client.
    pub(crate) fn authenticate(&self, signature: &[u8; 64]) -> bool {
        self.challenge.as_ref().is_some_and(|AuthChallenge { key, nonce }| {
            key.verify(nonce.as_bytes(), signature) && self.key.set(*key).is_ok()
        })
    }
}
