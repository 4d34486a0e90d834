//! Errors that can occur while the server opens its listening ports.

use std::net::SocketAddr;

use crate::{DuplicateRegistration, TlsError};

/// An error that prevents the server from starting.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServerStartError {
    /// Binding a listen address failed.
    #[error("cannot listen on {address}")]
    Listen {
        /// The address that could not be bound.
        address: SocketAddr,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The TLS certificate or key cannot be loaded.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The admin port is enabled without authentication.
    #[error("the admin port has no authentication guard; a frontend must register one")]
    MissingAdminGuard,
    /// Two frontends registered the same route, protocol or listener.
    #[error(transparent)]
    DuplicateRegistration(#[from] DuplicateRegistration),
}
