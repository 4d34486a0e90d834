//! Self-signed certificates that identify each end of a connection by its Ed25519 key.

use rcgen::{CertificateParams, KeyPair, PKCS_ED25519};
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use x509_parser::{certificate::X509Certificate, oid_registry::OID_SIG_ED25519, prelude::FromDer};

use crate::{PublicKey, SecretKey};

/// The subject name used in all Mosaic certificates.
const SUBJECT_NAME: &str = "mosaic";
/// The bytes that precede the secret in a PKCS#8-encoded Ed25519 key (RFC 8410).
const PKCS8_PREFIX: [u8; 16] =
    [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// Returns a self-signed certificate for `key`, and the key in PKCS#8 format.
///
/// # Panics
/// Panics if the OS random number generator is unavailable.
pub fn self_signed_cert(key: &SecretKey) -> (CertificateDer<'static>, PrivatePkcs8KeyDer<'static>) {
    let secret = PrivatePkcs8KeyDer::from([&PKCS8_PREFIX[..], &*key.to_bytes()].concat());
    let pair = KeyPair::from_pkcs8_der_and_sign_algo(&secret, &PKCS_ED25519);
    let pair = pair.expect("any 32 bytes are a valid Ed25519 secret key");
    let params =
        CertificateParams::new([SUBJECT_NAME.to_owned()]).expect("`mosaic` is a valid DNS name");
    let certificate = params.self_signed(&pair).expect("a valid key can sign its own certificate");
    (certificate.der().clone(), secret)
}

/// Returns the certificate's public key, or `None` if the certificate is invalid or the key is not
/// Ed25519.
pub fn cert_public_key(certificate: &CertificateDer<'_>) -> Option<PublicKey> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let key = certificate.public_key();
    let bytes = key.subject_public_key.data.as_ref().try_into().ok()?;
    (key.algorithm.algorithm == OID_SIG_ED25519).then_some(PublicKey(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_key_is_extracted_only_from_ed25519_certificate() {
        let key = SecretKey::new(&[7; 32]);
        assert_eq!(cert_public_key(&self_signed_cert(&key).0), Some(key.public_key()));
        let other = rcgen::generate_simple_self_signed([SUBJECT_NAME.to_owned()]).unwrap();
        assert_eq!(
            cert_public_key(other.cert.der()),
            None,
            "a key that is not Ed25519 must be rejected"
        );
        assert_eq!(cert_public_key(&CertificateDer::from(vec![1, 2, 3])), None);
    }
}
