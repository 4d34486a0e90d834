//! Builds the TLS configuration for listeners.

use std::{path::Path, sync::Arc};

use rustls::{
    crypto::CryptoProvider,
    server::ResolvesServerCert,
    sign::{CertifiedKey, SingleCertAndKey},
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};

use crate::{
    config::{Security, TlsConfig},
    listener::client_cert::AnyClientCertVerifier,
};

/// ALPN name of the TLS-ALPN-01 challenge (RFC 8737). These connections close right after the
/// handshake.
pub const ALPN_ACME_TLS: &[u8] = b"acme-tls/1";

/// The ALPN protocol name of HTTP/1.1.
pub(crate) const ALPN_HTTP1: &str = "http/1.1";

/// An error while loading a listener's TLS certificate or key.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// The certificate or key file cannot be read.
    #[error("cannot read {path}")]
    Read {
        /// Path of the file.
        path: std::path::PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The certificate file is not PEM or contains no certificate.
    #[error("the certificate file contains no valid PEM certificate")]
    InvalidCertificate,
    /// The key file is not PEM or contains no private key.
    #[error("the key file contains no valid PEM private key")]
    InvalidKey,
    /// The TLS configuration does not support QUIC.
    #[error("QUIC requires TLS 1.3, which is not available")]
    QuicUnsupported,
    /// The private key does not match the certificate, or is not supported.
    #[error("the certificate and key cannot be used together")]
    KeyMismatch(#[from] rustls::Error),
}

fn read_pem(path: &Path) -> Result<Vec<u8>, TlsError> {
    std::fs::read(path).map_err(|source| TlsError::Read { path: path.to_owned(), source })
}

/// Builds the TLS configuration for the given ALPN protocol, or returns `None` for plaintext.
/// Reads the small certificate and key files with blocking I/O.
pub(crate) fn server_config(
    security: &Security,
    protocol: &str,
) -> Result<Option<Arc<rustls::ServerConfig>>, TlsError> {
    let provider = heliograph_tls::provider();
    let mut protocols = vec![protocol.as_bytes().to_vec()];
    let resolver: Arc<dyn ResolvesServerCert> = match security {
        Security::Plaintext => return Ok(None),
        Security::Acme(resolver) => {
            protocols.push(ALPN_ACME_TLS.to_vec());
            Arc::clone(resolver)
        }
        Security::SelfSigned(resolver, _) => Arc::clone(resolver),
        Security::Tls(tls) => Arc::new(SingleCertAndKey::from(load_certified_key(tls, &provider)?)),
    };
    let verifier = AnyClientCertVerifier(provider.signature_verification_algorithms);
    let tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?;
    let tls = match security {
        Security::SelfSigned(..) => tls.with_client_cert_verifier(Arc::new(verifier)),
        _ => tls.with_no_client_auth(),
    };
    let mut tls = tls.with_cert_resolver(resolver);
    tls.alpn_protocols = protocols;
    Ok(Some(Arc::new(tls)))
}

fn load_certified_key(
    config: &TlsConfig,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, TlsError> {
    let pem = read_pem(&config.certificate)?;
    let chain = CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>().ok();
    let chain = chain.filter(|chain| !chain.is_empty()).ok_or(TlsError::InvalidCertificate)?;
    let key =
        PrivateKeyDer::from_pem_slice(&read_pem(&config.key)?).map_err(|_| TlsError::InvalidKey)?;
    Ok(CertifiedKey::from_der(chain, key, provider)?)
}
