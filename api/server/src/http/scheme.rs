//! Whether a client speaks TLS.

use crate::Security;

/// Whether a client speaks TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    /// It does not.
    Plaintext,
    /// It does.
    Tls,
}

impl Scheme {
    /// That of a port with this security.
    pub(crate) fn from_security(security: &Security) -> Self {
        match security {
            Security::Plaintext => Self::Plaintext,
            Security::Tls(_) | Security::Acme(_) | Security::SelfSigned(..) => Self::Tls,
        }
    }
}
