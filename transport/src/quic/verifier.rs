//! Verifies the certificates of peers, at a bounded cost.

use std::sync::Arc;

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::identity::{node_dns_name, node_id_from_certificate};

/// Only this many of a peer's intermediate certificates are used. Verification tries them in every
/// order, so a stranger's long chain could block a thread. Nodes that trust the issuing CA need none.
pub const MAX_INTERMEDIATES: usize = 2;

/// Verifies the node that this node connects to.
#[derive(Debug)]
pub(super) struct ServerVerifier {
    pub(super) inner: Arc<WebPkiServerVerifier>,
    /// If this is a cluster's id, any node of that cluster is accepted, whatever name was requested.
    pub(super) any_node_of: Option<[u8; 16]>,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let name = match self.any_node_of {
            None => server_name.to_owned(),
            Some(cluster_id) => node_id_from_certificate(end_entity, cluster_id)
                .ok()
                .and_then(|node| ServerName::try_from(node_dns_name(node, cluster_id)).ok())
                .ok_or(CertificateError::NotValidForName)?,
        };
        let intermediates = intermediates.get(..MAX_INTERMEDIATES).unwrap_or(intermediates);
        self.inner.verify_server_cert(end_entity, intermediates, &name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// Verifies a node that connects to this node.
#[derive(Debug)]
pub(super) struct ClientVerifier(pub(super) Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let intermediates = intermediates.get(..MAX_INTERMEDIATES).unwrap_or(intermediates);
        self.0.verify_client_cert(end_entity, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
    use rustls::{RootCertStore, server::WebPkiClientVerifier};

    use super::*;

    #[test]
    fn intermediates_beyond_the_limit_are_not_searched() {
        let ca = |name: &str| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params
        };
        let key = || KeyPair::generate().unwrap();
        let root = CertifiedIssuer::self_signed(ca("root"), key()).unwrap();
        let issuer = CertifiedIssuer::signed_by(ca("issuer"), key(), &root).unwrap();
        let leaf = CertificateParams::new(["node".to_owned()]).unwrap();
        let leaf = leaf.signed_by(&key(), &issuer).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(root.der().clone()).unwrap();
        let (roots, provider) = (Arc::new(roots), heliograph_tls::provider());
        let inner = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone());
        let server = ServerVerifier { inner: inner.build().unwrap(), any_node_of: None };
        let inner = WebPkiClientVerifier::builder_with_provider(roots, provider);
        let client = ClientVerifier(inner.build().unwrap());
        let name = "node".try_into().unwrap();
        let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs(1_800_000_000));
        for (count, is_ok) in [(MAX_INTERMEDIATES, true), (MAX_INTERMEDIATES + 1, false)] {
            let mut chain = vec![root.der().clone(); count - 1];
            chain.push(issuer.der().clone());
            let results = [
                server.verify_server_cert(leaf.der(), &chain, &name, &[], now).is_ok(),
                client.verify_client_cert(leaf.der(), &chain, now).is_ok(),
            ];
            assert_eq!(results, [is_ok; 2]);
        }
    }
}
