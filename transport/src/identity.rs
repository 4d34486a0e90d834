//! Node identities, based on certificates signed by the cluster CA.
//!
//! A node certificate has exactly one subject alternative name of the form
//! `n<id>.<cluster id in hex>.heliograph.internal`. rustls verifies the chain, validity period and
//! key usage. `node_id_from_certificate` then reads the node id from the verified certificate.

use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use crate::network::NodeId;

/// Domain of node names. ICANN reserved `.internal` for private use in 2024, so no public CA signs
/// names under it.
const DOMAIN: &str = "heliograph.internal";

/// Returns the DNS name that identifies `node` in its certificate.
pub fn node_dns_name(node: NodeId, cluster_id: [u8; 16]) -> String {
    format!("n{}{}", node.0, name_suffix(cluster_id))
}

fn name_suffix(cluster_id: [u8; 16]) -> String {
    format!(".{:032x}.{DOMAIN}", u128::from_be_bytes(cluster_id))
}

/// An error while loading or verifying a node's identity.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IdentityError {
    /// The chain file contains no PEM certificate.
    #[error("the certificate chain is empty or not PEM")]
    InvalidChain,
    /// The key file contains no PEM private key.
    #[error("the private key is missing or not PEM")]
    InvalidKey,
    /// The CA file contains no PEM certificate.
    #[error("the CA certificate is missing or not PEM")]
    InvalidRoots,
    /// A certificate is not valid X.509.
    #[error("the certificate cannot be parsed as X.509")]
    Malformed,
    /// The certificate names no node of this cluster, or more than one.
    #[error(
        "the certificate must contain the name of exactly one node of this cluster, but it has \
         none or several"
    )]
    NoNodeName,
    /// The certificate belongs to a different node.
    #[error("the certificate belongs to node {found}, but this is node {expected}")]
    NodeMismatch {
        /// The expected node id.
        expected: NodeId,
        /// The node id in the certificate.
        found: NodeId,
    },
}

/// A node's certificate and private key, and the CA certificates that it trusts.
#[derive(derive_more::Debug)]
#[debug("Identity {{ .. }}")]
pub struct Identity {
    /// The node's certificate, followed by any intermediate certificates.
    pub chain: Vec<CertificateDer<'static>>,
    /// The private key of the node's certificate.
    pub key: PrivateKeyDer<'static>,
    /// The cluster's CA certificates. There is more than one during a CA rotation.
    pub roots: Vec<CertificateDer<'static>>,
}

impl Identity {
    /// Parses an identity from the PEM certificate chain, private key and CA certificates.
    pub fn from_pem(chain: &[u8], key: &[u8], roots: &[u8]) -> Result<Self, IdentityError> {
        let certificates = |pem, error: IdentityError| {
            let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
            match parsed {
                Ok(parsed) if !parsed.is_empty() => Ok(parsed),
                _ => Err(error),
            }
        };
        Ok(Self {
            chain: certificates(chain, IdentityError::InvalidChain)?,
            key: PrivateKeyDer::from_pem_slice(key).map_err(|_| IdentityError::InvalidKey)?,
            roots: certificates(roots, IdentityError::InvalidRoots)?,
        })
    }

    /// Checks that the certificate belongs to `node` in the given cluster.
    pub fn verify_node(&self, node: NodeId, cluster_id: [u8; 16]) -> Result<(), IdentityError> {
        let certificate = self.chain.first().ok_or(IdentityError::InvalidChain)?;
        let found = node_id_from_certificate(certificate, cluster_id)?;
        if found != node {
            return Err(IdentityError::NodeMismatch { expected: node, found });
        }
        Ok(())
    }
}

/// Returns the node id in `certificate`. Ignores unrelated names, but fails unless exactly one node
/// of this cluster is named.
pub(crate) fn node_id_from_certificate(
    certificate: &CertificateDer<'_>,
    cluster_id: [u8; 16],
) -> Result<NodeId, IdentityError> {
    let (_, certificate) =
        X509Certificate::from_der(certificate).map_err(|_| IdentityError::Malformed)?;
    let names = certificate
        .subject_alternative_name()
        .map_err(|_| IdentityError::Malformed)?
        .ok_or(IdentityError::NoNodeName)?;
    let suffix = name_suffix(cluster_id);
    let mut nodes = names.value.general_names.iter().filter_map(|name| match name {
        GeneralName::DNSName(name) => parse_name(name, &suffix),
        _ => None,
    });
    match (nodes.next(), nodes.next()) {
        (Some(node), None) => Ok(node),
        _ => Err(IdentityError::NoNodeName),
    }
}

fn parse_name(name: &str, suffix: &str) -> Option<NodeId> {
    let digits = name.strip_suffix(suffix)?.strip_prefix('n')?;
    let node: u16 = digits.parse().ok()?;
    // Accept only the canonical spelling, so "n01" and "n+1" are rejected.
    (node.to_string() == digits).then_some(NodeId(node))
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    const CLUSTER: [u8; 16] = [0xab; 16];

    fn certificate(names: &[String]) -> CertificateDer<'static> {
        let key = KeyPair::generate().unwrap();
        CertificateParams::new(names.to_vec()).unwrap().self_signed(&key).unwrap().der().clone()
    }

    #[test]
    fn dns_name_matches_documented_format() {
        assert_eq!(
            node_dns_name(NodeId(7), CLUSTER),
            "n7.abababababababababababababababab.heliograph.internal"
        );
    }

    #[test]
    fn node_id_is_found_among_unrelated_names() {
        let names = ["db.example.org".to_owned(), node_dns_name(NodeId(65_535), CLUSTER)];
        assert_eq!(node_id_from_certificate(&certificate(&names), CLUSTER), Ok(NodeId(65_535)));
    }

    #[test]
    fn foreign_noncanonical_or_ambiguous_names_are_rejected() {
        let suffix = name_suffix(CLUSTER);
        let cases = [
            vec![node_dns_name(NodeId(1), [0; 16])],
            vec![format!("n01{suffix}")],
            vec![format!("n65536{suffix}")],
            vec![format!("n{suffix}")],
            vec![format!("n1.x{suffix}")],
            vec![format!("n1{suffix}.example.org")],
            vec![node_dns_name(NodeId(1), CLUSTER), node_dns_name(NodeId(2), CLUSTER)],
            vec!["example.org".to_owned()],
        ];
        for names in cases {
            assert_eq!(
                node_id_from_certificate(&certificate(&names), CLUSTER),
                Err(IdentityError::NoNodeName),
                "{names:?}"
            );
        }
    }

    #[test]
    fn nameless_or_malformed_certificate_is_rejected() {
        assert_eq!(
            node_id_from_certificate(&certificate(&[]), CLUSTER),
            Err(IdentityError::NoNodeName)
        );
        let garbage = CertificateDer::from(vec![0x30, 0x03, 1, 2, 3]);
        assert_eq!(node_id_from_certificate(&garbage, CLUSTER), Err(IdentityError::Malformed));
    }

    #[test]
    fn empty_pem_is_rejected() {
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new(vec![node_dns_name(NodeId(1), CLUSTER)])
            .unwrap()
            .self_signed(&key)
            .unwrap();
        let (chain, key) = (certificate.pem(), key.serialize_pem());
        let read = |chain: &str, key: &str, roots: &str| {
            Identity::from_pem(chain.as_bytes(), key.as_bytes(), roots.as_bytes())
        };
        assert_eq!(read("", &key, &chain).unwrap_err(), IdentityError::InvalidChain);
        assert_eq!(read(&chain, "", &chain).unwrap_err(), IdentityError::InvalidKey);
        assert_eq!(read(&chain, &key, "x").unwrap_err(), IdentityError::InvalidRoots);
        let identity = read(&chain, &key, &chain).unwrap();
        assert_eq!(identity.verify_node(NodeId(1), CLUSTER), Ok(()));
        assert_eq!(
            identity.verify_node(NodeId(2), CLUSTER),
            Err(IdentityError::NodeMismatch { expected: NodeId(2), found: NodeId(1) })
        );
    }
}
