//! The private key of a CA, in any format that common tools write.
//!
//! rcgen reads only PKCS #8, but cert-manager and Helm write PKCS #1 and SEC 1 by default. rustls
//! reads all three, so it does the signing.

use rcgen::{Error, PublicKeyData, SignatureAlgorithm, SigningKey};
use rustls::{
    SignatureScheme,
    sign::{CertifiedKey, Signer},
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// The supported signature algorithms, under their names in rustls and rcgen.
static ALGORITHMS: [(SignatureScheme, &SignatureAlgorithm); 4] = [
    (SignatureScheme::ECDSA_NISTP256_SHA256, &rcgen::PKCS_ECDSA_P256_SHA256),
    (SignatureScheme::ECDSA_NISTP384_SHA384, &rcgen::PKCS_ECDSA_P384_SHA384),
    (SignatureScheme::ED25519, &rcgen::PKCS_ED25519),
    (SignatureScheme::RSA_PKCS1_SHA256, &rcgen::PKCS_RSA_SHA256),
];

/// A private key that signs certificates.
pub(super) struct CaKey {
    signer: Box<dyn Signer>,
    algorithm: &'static SignatureAlgorithm,
    public_key: Vec<u8>,
}

impl CaKey {
    /// Loads the PEM `key`, which must belong to the first certificate in the PEM `certificate`.
    /// That certificate must be a CA.
    pub(super) fn load(certificate: &str, key: &str) -> Result<Self, Error> {
        let der = CertificateDer::from_pem_slice(certificate.as_bytes())
            .map_err(|_| Error::CouldNotParseCertificate)?;
        let (_, parsed) =
            X509Certificate::from_der(&der).map_err(|_| Error::CouldNotParseCertificate)?;
        if !parsed.is_ca() {
            return Err(Error::X509("the certificate is not a CA".to_owned()));
        }
        let public_key = parsed.public_key().subject_public_key.data.to_vec();
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
            .map_err(|_| Error::CouldNotParseKeyPair)?;
        let certified = CertifiedKey::from_der(vec![der.clone()], key, &heliograph_tls::provider())
            .map_err(|error| {
                Error::X509(format!("the key is unsupported or not the CA's: {error}"))
            })?;
        let load = |(scheme, algorithm): &(SignatureScheme, &'static SignatureAlgorithm)| {
            Some((certified.key.choose_scheme(&[*scheme])?, *algorithm))
        };
        let (signer, algorithm) =
            ALGORITHMS.iter().find_map(load).ok_or(Error::UnsupportedSignatureAlgorithm)?;
        Ok(Self { signer, algorithm, public_key })
    }
}

impl PublicKeyData for CaKey {
    fn der_bytes(&self) -> &[u8] {
        &self.public_key
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

impl SigningKey for CaKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        self.signer.sign(message).map_err(|_| Error::RemoteKeyError)
    }
}
