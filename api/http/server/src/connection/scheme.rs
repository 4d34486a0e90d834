//! The scheme of a client connection: plaintext or TLS.

use crate::Security;

/// Whether a client connection uses TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    /// The connection is unencrypted.
    Plaintext,
    /// The connection uses TLS.
    Tls,
}

impl Scheme {
    /// Returns the scheme of a listener with the given security settings.
    pub(crate) fn from_security(security: &Security) -> Self {
        match security {
            Security::Plaintext => Self::Plaintext,
            Security::Tls(_) | Security::Acme(_) | Security::SelfSigned(..) => Self::Tls,
        }
    }
}
