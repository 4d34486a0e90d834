//! Limits on the QUIC frames of untrusted clients.
//!
//! Flow control limits bytes, but quinn's CPU time and memory depend on the number of frames. One
//! datagram of tiny frames can take seconds to process, or occupy megabytes. quinn has no setting
//! for this, so [`limit_frames`] wraps its packet keys and inspects each decrypted packet.

mod budget;
#[cfg(any(test, fuzzing))]
pub mod fuzz;

use std::{any::Any, sync::Arc};

use bytes::BytesMut;
use parking_lot::Mutex;
use quinn::{
    ConnectionId, Side,
    crypto::{self, CryptoError, HeaderKey, KeyPair, Keys, PacketKey, ServerConfig, Session},
};
use quinn_proto::{TransportError, transport_parameters::TransportParameters};

use crate::budget::Budget;

/// Reserves this many more bytes for a connection, and returns `false` if they are unavailable.
pub type Reserve = Arc<dyn Fn(usize) -> bool + Send + Sync>;

/// Makes a server close each connection that exceeds the limits. Disables 0-RTT.
///
/// Without `reserve`, only handshakes are limited, so the server must authenticate its clients.
/// With it, the configuration is for one connection, and `reserve` is dropped when quinn frees that
/// connection. The endpoint's own configuration needs limits too, because it reads first packets.
pub fn limit_frames(config: &mut quinn::ServerConfig, reserve: Option<Reserve>) {
    config.crypto = Arc::new(LimitedConfig { inner: Arc::clone(&config.crypto), reserve });
}

struct LimitedConfig {
    inner: Arc<dyn ServerConfig>,
    reserve: Option<Reserve>,
}

impl ServerConfig for LimitedConfig {
    fn initial_keys(&self, v: u32, id: &ConnectionId) -> Result<Keys, crypto::UnsupportedVersion> {
        Ok(Limited { inner: (), budget: Arc::default() }.keys(self.inner.initial_keys(v, id)?))
    }

    fn retry_tag(&self, version: u32, id: &ConnectionId, packet: &[u8]) -> [u8; 16] {
        self.inner.retry_tag(version, id, packet)
    }

    fn start_session(self: Arc<Self>, v: u32, params: &TransportParameters) -> Box<dyn Session> {
        let budget = Arc::new(Mutex::new(Budget::new(self.reserve.clone())));
        Box::new(Limited { inner: Arc::clone(&self.inner).start_session(v, params), budget })
    }
}

/// A session or a packet key, with the budget of its connection.
struct Limited<T> {
    inner: T,
    budget: Arc<Mutex<Budget>>,
}

impl<T> Limited<T> {
    fn pair(&self, keys: KeyPair<Box<dyn PacketKey>>) -> KeyPair<Box<dyn PacketKey>> {
        let limit = |inner| Box::new(Limited { inner, budget: Arc::clone(&self.budget) });
        KeyPair { local: limit(keys.local), remote: limit(keys.remote) }
    }

    fn keys(&self, keys: Keys) -> Keys {
        Keys { header: keys.header, packet: self.pair(keys.packet) }
    }
}

impl PacketKey for Limited<Box<dyn PacketKey>> {
    fn decrypt(&self, n: u64, header: &[u8], payload: &mut BytesMut) -> Result<(), CryptoError> {
        self.inner.decrypt(n, header, payload)?;
        if !self.budget.lock().admit(n, header, payload) {
            // A packet without frames is a protocol violation, so quinn closes the connection.
            payload.clear();
        }
        Ok(())
    }

    fn encrypt(&self, number: u64, buffer: &mut [u8], header_length: usize) {
        self.budget.lock().sent = number;
        self.inner.encrypt(number, buffer, header_length);
    }

    fn tag_len(&self) -> usize {
        self.inner.tag_len()
    }

    fn confidentiality_limit(&self) -> u64 {
        self.inner.confidentiality_limit()
    }

    fn integrity_limit(&self) -> u64 {
        self.inner.integrity_limit()
    }
}

impl Session for Limited<Box<dyn Session>> {
    fn initial_keys(&self, id: &ConnectionId, side: Side) -> Keys {
        self.keys(self.inner.initial_keys(id, side))
    }

    fn write_handshake(&mut self, buffer: &mut Vec<u8>) -> Option<Keys> {
        self.inner.write_handshake(buffer).map(|keys| self.keys(keys))
    }

    fn next_1rtt_keys(&mut self) -> Option<KeyPair<Box<dyn PacketKey>>> {
        self.inner.next_1rtt_keys().map(|keys| self.pair(keys))
    }

    fn early_crypto(&self) -> Option<(Box<dyn HeaderKey>, Box<dyn PacketKey>)> {
        None
    }

    fn early_data_accepted(&self) -> Option<bool> {
        self.inner.early_data_accepted()
    }

    fn handshake_data(&self) -> Option<Box<dyn Any>> {
        self.inner.handshake_data()
    }

    fn peer_identity(&self) -> Option<Box<dyn Any>> {
        self.inner.peer_identity()
    }

    fn is_handshaking(&self) -> bool {
        self.inner.is_handshaking()
    }

    fn read_handshake(&mut self, buffer: &[u8]) -> Result<bool, TransportError> {
        self.inner.read_handshake(buffer)
    }

    fn transport_parameters(&self) -> Result<Option<TransportParameters>, TransportError> {
        self.inner.transport_parameters()
    }

    fn is_valid_retry(&self, id: &ConnectionId, header: &[u8], payload: &[u8]) -> bool {
        self.inner.is_valid_retry(id, header, payload)
    }

    fn export_keying_material(
        &self,
        output: &mut [u8],
        label: &[u8],
        context: &[u8],
    ) -> Result<(), crypto::ExportKeyingMaterialError> {
        self.inner.export_keying_material(output, label, context)
    }
}
