//! What a node shows in TLS handshakes: the certificate to clients, and to the authority a proof that the name is ours
//! (RFC 8737). And what it answers where the authority asks by plain HTTP.

use std::{collections::BTreeMap, sync::Arc};

use heliograph_server::ALPN_ACME_TLS;
use parking_lot::RwLock;
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use rustls::{
    crypto::ring::{default_provider, sign::any_supported_type},
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, pem::PemObject as _};

use crate::{
    AcmeError,
    entity::{CertificateRow, ChallengeResponse},
};

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct CertResolver(RwLock<ResolverState>);

#[derive(Debug, Default)]
struct ResolverState {
    certificate: Option<Arc<CertifiedKey>>,
    /// By name.
    tls_alpn_certs: BTreeMap<String, Arc<CertifiedKey>>,
    /// By token.
    http_responses: BTreeMap<String, String>,
}

impl CertResolver {
    /// Shows these from now on.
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

    /// What the authority gets that asks for this token.
    pub(crate) fn http_response(&self, token: &str) -> Option<String> {
        self.0.read().http_responses.get(token).cloned()
    }
}

impl ResolvesServerCert for CertResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let state = self.0.read();
        // Whoever names other protocols as well is a client.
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
    Ok(CertifiedKey::from_der(chain, key, &default_provider())?)
}

/// A certificate of our own making that says what the authority wants to see.
fn challenge_certificate(name: &str, digest: &[u8; 32]) -> Result<CertifiedKey, AcmeError> {
    let mut params = CertificateParams::new([name.to_owned()])?;
    params.custom_extensions = vec![CustomExtension::new_acme_identifier(digest)];
    let key = KeyPair::generate()?;
    let certificate = params.self_signed(&key)?.der().clone();
    let key = any_supported_type(&PrivatePkcs8KeyDer::from(key.serialize_der()).into())?;
    // Whether they fit cannot be checked here: rustls reads no certificate that says such things.
    Ok(CertifiedKey::new(vec![certificate], key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn challenge_certificate_has_critical_acme_identifier_extension() {
        let key = challenge_certificate("relay.example.org", &[7; 32]).unwrap();
        let (_, certificate) = x509_parser::parse_x509_certificate(&key.cert[0]).unwrap();
        // id-pe-acmeIdentifier, critical, an octet string of 32 bytes.
        let extension = certificate
            .extensions()
            .iter()
            .find(|extension| extension.oid.to_id_string() == "1.3.6.1.5.5.7.1.31");
        let extension = extension.unwrap();
        assert!(extension.critical);
        assert_eq!(extension.value, [&[4, 32][..], &[7; 32]].concat());
    }
}
