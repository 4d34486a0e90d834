//! Selects the certificate for each TLS handshake.
//!
//! Clients get the issued certificate, and the CA gets a TLS-ALPN-01 challenge certificate (RFC
//! 8737). The resolver also holds the responses to HTTP-01 challenges.

use std::{collections::BTreeMap, sync::Arc};

use heliograph_server::ALPN_ACME_TLS;
use parking_lot::RwLock;
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use rustls::{
    crypto::ring::sign::any_supported_type,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, pem::PemObject as _};

use crate::{
    AcmeError,
    renewal_state::{CertificateRow, ChallengeResponse},
};

/// This node's copy of the issued certificate and the pending challenge responses.
#[derive(Debug, Default)]
pub(crate) struct CertResolver(RwLock<ResolverState>);

#[derive(Debug, Default)]
struct ResolverState {
    certificate: Option<Arc<CertifiedKey>>,
    /// TLS-ALPN-01 challenge certificates, keyed by DNS name.
    tls_alpn_certs: BTreeMap<String, Arc<CertifiedKey>>,
    /// HTTP-01 key authorizations, keyed by token.
    http_responses: BTreeMap<String, String>,
}

impl CertResolver {
    /// Replaces the certificate and the challenge responses.
    pub(crate) fn update(
        &self,
        row: Option<&CertificateRow>,
        challenges: Vec<(String, ChallengeResponse)>,
    ) -> Result<(), AcmeError> {
        let certificate = row.map(load_certified_key).transpose()?.map(Arc::new);
        let mut state = ResolverState { certificate, ..ResolverState::default() };
        for (name, challenge) in challenges {
            match challenge {
                ChallengeResponse::Tls(digest) => {
                    let key = Arc::new(challenge_certificate(&name, &digest)?);
                    state.tls_alpn_certs.insert(name, key);
                }
                ChallengeResponse::Http(text) => _ = state.http_responses.insert(name, text),
            }
        }
        *self.0.write() = state;
        Ok(())
    }

    /// Returns the HTTP-01 key authorization for `token`.
    pub(crate) fn http_response(&self, token: &str) -> Option<String> {
        self.0.read().http_responses.get(token).cloned()
    }
}

impl ResolvesServerCert for CertResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let state = self.0.read();
        // The CA offers only the ACME protocol in ALPN. A peer that offers others is a normal
        // client.
        match hello.alpn().is_some_and(|mut names| names.all(|name| name == ALPN_ACME_TLS)) {
            true => state.tls_alpn_certs.get(&hello.server_name()?.to_ascii_lowercase()).cloned(),
            false => state.certificate.clone(),
        }
    }
}

fn load_certified_key(row: &CertificateRow) -> Result<CertifiedKey, AcmeError> {
    let chain = CertificateDer::pem_slice_iter(row.chain.as_bytes()).collect::<Result<_, _>>();
    let key = PrivateKeyDer::from_pem_slice(row.key.as_bytes());
    let (Ok(chain), Ok(key)) = (chain, key) else { return Err(AcmeError::Malformed) };
    Ok(CertifiedKey::from_der(chain, key, &heliograph_tls::provider())?)
}

/// Generates the self-signed certificate for a TLS-ALPN-01 challenge.
fn challenge_certificate(name: &str, digest: &[u8; 32]) -> Result<CertifiedKey, AcmeError> {
    let mut params = CertificateParams::new([name.to_owned()])?;
    params.custom_extensions = vec![CustomExtension::new_acme_identifier(digest)];
    let key = KeyPair::generate()?;
    let certificate = params.self_signed(&key)?.der().clone();
    let key = any_supported_type(&PrivatePkcs8KeyDer::from(key.serialize_der()).into())?;
    // Skip the check that the key matches the certificate, because rustls cannot parse the critical
    // ACME extension.
    Ok(CertifiedKey::new(vec![certificate], key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn challenge_certificate_has_critical_acme_identifier_extension() {
        let key = challenge_certificate("relay.example.org", &[7; 32]).unwrap();
        let (_, certificate) = x509_parser::parse_x509_certificate(&key.cert[0]).unwrap();
        // The id-pe-acmeIdentifier extension must be critical and contain a 32-byte octet string.
        let extension = certificate
            .extensions()
            .iter()
            .find(|extension| extension.oid.to_id_string() == "1.3.6.1.5.5.7.1.31");
        let extension = extension.unwrap();
        assert!(extension.critical);
        assert_eq!(extension.value, [&[4, 32][..], &[7; 32]].concat());
    }
}
