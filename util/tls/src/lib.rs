//! The cryptography provider for TLS.
//!
//! Every rustls configuration names this provider. The default of the process is not used, because
//! a program that links the SDK may enable a second provider.
//!
//! # Example
//!
//! ```
//! let builder = rustls::ClientConfig::builder_with_provider(heliograph_tls::provider());
//! assert!(builder.with_safe_default_protocol_versions().is_ok());
//! ```

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

/// Returns the provider that is based on ring. It has no post-quantum key exchange.
#[expect(deprecated, reason = "the alternative is aws-lc, which deny.toml bans")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}
