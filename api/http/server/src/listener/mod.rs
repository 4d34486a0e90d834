//! TCP and QUIC listeners: accept loops, TLS and the task that serves each connection.

pub(crate) mod accept;
mod client_cert;
pub(crate) mod error;
pub(crate) mod proxy_protocol;
pub(crate) mod quic;
mod quic_runtime;
pub(crate) mod serve;
mod stage;
pub(crate) mod tcp;
pub(crate) mod tls;
mod unread_body;
