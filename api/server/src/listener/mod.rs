//! TCP and QUIC listeners: connection admission, TLS and graceful draining.

pub(crate) mod accept;
mod client_cert;
mod connection;
pub(crate) mod drain;
pub(crate) mod quic;
pub(crate) mod readiness_probers;
mod stage;
pub(crate) mod state;
pub(crate) mod stream;
pub(crate) mod tcp;
pub(crate) mod tls;
pub(crate) mod write_timeout;
