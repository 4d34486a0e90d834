//! The certificate authorities (CAs) that outgoing requests trust, and certificate errors.
//!
//! Trust is the same for the whole process, as the system's trust store is. No client can therefore
//! miss the operator's private CAs.

use std::{
    collections::BTreeSet,
    error::Error,
    fmt, io,
    sync::{LazyLock, Mutex, PoisonError},
};

use rustls::{
    CertificateError as Cause, DigitallySignedStruct, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime},
    server::ParsedCertificate,
};

/// Only this many of a server's intermediate certificates are used. Public CAs need 3.
const MAX_INTERMEDIATES: usize = 4;
/// A longer chain is rejected, because rustls copies it for each session ticket that the server sends.
const MAX_CHAIN_LENGTH: usize = 10;

/// The built-in public CAs and the system's trust store, which a container may not have.
static BASE_ROOTS: LazyLock<RootCertStore> = LazyLock::new(|| {
    let mut roots: RootCertStore = webpki_roots::TLS_SERVER_ROOTS.iter().cloned().collect();
    let system = rustls_native_certs::load_native_certs();
    if let Some(error) = system.errors.first() {
        tracing::warn!(%error, "cannot read all of the system's trust store");
    }
    roots.add_parsable_certificates(system.certs);
    roots
});
static PRIVATE_ROOTS: Mutex<Vec<TrustAnchor<'static>>> = Mutex::new(Vec::new());

/// Sets the private CAs that [`trusted_roots`] includes. Existing clients are not affected.
pub fn set_private_roots(roots: RootCertStore) {
    *PRIVATE_ROOTS.lock().unwrap_or_else(PoisonError::into_inner) = roots.roots;
}

/// Returns the public CAs, those of the system's trust store, and the private CAs.
pub fn trusted_roots() -> RootCertStore {
    let mut roots = BASE_ROOTS.clone();
    roots.extend(PRIVATE_ROOTS.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned());
    roots
}

/// Verifies a server's certificate as rustls does by default, but at a bounded cost.
#[derive(Debug)]
pub(crate) struct Verifier {
    pub(crate) roots: RootCertStore,
    pub(crate) algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if intermediates.len() >= MAX_CHAIN_LENGTH {
            return Err(Cause::BadEncoding.into());
        }
        let leaf = ParsedCertificate::try_from(end_entity)?;
        // Verification checks a signature for each order of the certificates that have the same
        // subject. A user's host could keep the node's threads busy with that.
        let mut subjects = BTreeSet::new();
        let has_new_subject = |der: &&CertificateDer<'_>| {
            webpki::anchor_from_trusted_cert(der)
                .is_ok_and(|it| subjects.insert(it.subject.to_vec()))
        };
        let chain = intermediates.iter().take(MAX_INTERMEDIATES).filter(has_new_subject);
        let chain = &Vec::from_iter(chain.cloned());
        verify_server_cert_signed_by_trust_anchor(
            &leaf,
            &self.roots,
            chain,
            now,
            self.algorithms.all,
        )?;
        verify_server_name(&leaf, server_name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// The reason that a server's TLS certificate was rejected. Its message contains no host name,
/// because the URL may belong to a user.
#[derive(Debug)]
pub struct CertificateError(Cause);

impl CertificateError {
    /// Returns the certificate error among the causes of `error`, if there is one.
    pub fn find(mut error: &(dyn Error + 'static)) -> Option<Self> {
        loop {
            if let Some(rustls::Error::InvalidCertificate(cause)) = error.downcast_ref() {
                return Some(Self(cause.clone()));
            }
            // The `source` of an I/O error skips the error that it wraps.
            error = match error.downcast_ref::<io::Error>() {
                Some(error) => error.get_ref()?,
                None => error.source()?,
            };
        }
    }

    /// Returns `advice` if trusting another CA would fix the error, and an empty string otherwise.
    pub fn if_untrusted<'a>(&self, advice: &'a str) -> &'a str {
        if matches!(self.0, Cause::UnknownIssuer | Cause::BadSignature) { advice } else { "" }
    }
}

impl fmt::Display for CertificateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the server's TLS certificate ")?;
        match &self.0 {
            // A trusted CA with the same name but another key causes a bad signature.
            Cause::UnknownIssuer | Cause::BadSignature => {
                f.write_str("is not signed by a trusted certificate authority (CA)")
            }
            Cause::NotValidForName | Cause::NotValidForNameContext { .. } => f.write_str(
                "does not cover the host name in the URL; use a name that the certificate lists",
            ),
            Cause::Expired | Cause::ExpiredContext { .. } => {
                f.write_str("has expired; renew it, or correct this machine's clock")
            }
            Cause::NotValidYet | Cause::NotValidYetContext { .. } => {
                f.write_str("is not valid yet; check this machine's clock")
            }
            cause => write!(f, "is invalid ({cause}); issue a new server certificate from a CA"),
        }
    }
}

impl Error for CertificateError {}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

    use super::*;

    #[test]
    fn verifier_checks_name_and_searches_only_a_few_distinct_intermediates() {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = || KeyPair::generate().unwrap();
        let root = CertifiedIssuer::self_signed(params.clone(), key()).unwrap();
        params.distinguished_name.push(DnType::CommonName, "issuer");
        let namesake = CertifiedIssuer::signed_by(params.clone(), key(), &root).unwrap();
        let issuer = CertifiedIssuer::signed_by(params, key(), &root).unwrap();
        let leaf = CertificateParams::new(["a.org".to_owned()]).unwrap();
        let leaf = leaf.signed_by(&key(), &issuer).unwrap();
        let algorithms = heliograph_tls::provider().signature_verification_algorithms;
        let verifier =
            Verifier { roots: crate::parse_roots(root.pem().as_bytes()).unwrap(), algorithms };
        let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs(1_800_000_000));
        for (name, padding, count, is_ok) in [
            ("a.org", &root, 3, true),
            ("a.org", &root, 4, false),
            ("a.org", &namesake, 1, false),
            ("b.org", &root, 0, false),
        ] {
            let chain = [vec![padding.der().clone(); count], vec![issuer.der().clone()]].concat();
            let name = name.try_into().unwrap();
            let result = verifier.verify_server_cert(leaf.der(), &chain, &name, &[], now);
            assert_eq!(result.is_ok(), is_ok, "{result:?}");
        }
        let (padded, name) =
            (vec![issuer.der().clone(); MAX_CHAIN_LENGTH], "a.org".try_into().unwrap());
        assert!(verifier.verify_server_cert(leaf.der(), &padded[1..], &name, &[], now).is_ok());
        assert!(verifier.verify_server_cert(leaf.der(), &padded, &name, &[], now).is_err());
    }

    #[test]
    fn certificate_error_is_found_in_nested_io_errors_and_hides_the_host() {
        let nested = |cause| io::Error::other(io::Error::other(rustls::Error::from(cause)));
        let expected = "secret.example".try_into().unwrap();
        let wrong_name = Cause::NotValidForNameContext { expected, presented: Vec::new() };
        for (cause, text, advice) in [
            (Cause::UnknownIssuer, "not signed by a trusted", "advice"),
            (Cause::Expired, "has expired", ""),
            (wrong_name, "does not cover the host name", ""),
        ] {
            let error = CertificateError::find(&nested(cause)).unwrap();
            let message = error.to_string();
            assert!(message.contains(text) && !message.contains("secret"), "{message}");
            assert_eq!(error.if_untrusted("advice"), advice);
        }
        let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
        assert!(CertificateError::find(&refused).is_none());
    }
}
