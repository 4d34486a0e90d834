//! The scheme of a client connection: plaintext or TLS.

/// Whether a client connection uses TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    /// The connection is unencrypted.
    Plaintext,
    /// The connection uses TLS.
    Tls,
}
