//! A certificate authority that signs node and server certificates.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use serde::{Deserialize, Serialize};

use super::{ca_key::CaKey, certificate};
use crate::clock::SECS_PER_DAY;

/// Lifetime of a CA, in days. It is long because replacing a CA affects every node.
const CA_VALIDITY_DAYS: u64 = 3_650;
/// Maximum lifetime of a node's certificates, in days. Common TLS clients reject server
/// certificates that are valid for more than 397 days.
pub(crate) const LEAF_VALIDITY_DAYS: u64 = 397;
/// A node renews a certificate when it expires within this many seconds, which is a third of its
/// lifetime. If renewal fails, the operator then has months to fix the problem.
pub(crate) const RENEWAL_WINDOW_SECS: u64 = LEAF_VALIDITY_DAYS / 3 * SECS_PER_DAY;
/// A new certificate's validity starts this long before the current time, so that machines whose
/// clocks are behind accept it.
const BACKDATE: Duration = Duration::from_secs(3_600);
/// The text with which the alarm `config-drift` reports a stored CA that the node cannot use.
pub(crate) const UNTRUSTED_CA_PROBLEM: &str =
    "The node does not trust the CA that the cluster stores, so that CA renews no certificates.";

/// A certificate and its private key, in PEM format.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct CertifiedKeyPem {
    /// The X.509 certificate, in PEM format.
    pub(crate) certificate: String,
    /// The PEM-encoded private key.
    pub(crate) key: String,
}

impl CertifiedKeyPem {
    /// Returns the PEM text from the CA that belongs to the key onward, or all of it if no CA does.
    /// While a CA is replaced, a node has the new CA's certificate before it has the new key.
    pub(crate) fn issuer_chain(&self) -> &str {
        let pem = self.certificate.as_str();
        let mut chains = pem.match_indices("-----BEGIN").map(|(start, _)| &pem[start..]);
        chains.find(|chain| CaKey::load(chain, &self.key).is_ok()).unwrap_or(pem)
    }
}

/// The validity period of a certificate.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Validity {
    /// The start of the validity period, as time since the Unix epoch.
    pub(crate) start: Duration,
    /// Number of days for which the certificate is valid.
    pub(crate) days: u64,
}

impl From<Duration> for Validity {
    fn from(start: Duration) -> Self {
        Self { start, days: LEAF_VALIDITY_DAYS }
    }
}

/// A certificate authority.
pub(crate) struct CertificateAuthority {
    issuer: Issuer<'static, CaKey>,
    /// The time at which the CA expires, as time since the Unix epoch. No certificate that the CA
    /// signs is valid beyond this time.
    not_after: Duration,
}

impl CertificateAuthority {
    /// Creates a self-signed CA named `name`. `now` is the time since the Unix epoch.
    pub(crate) fn create(
        name: &str,
        now: Duration,
    ) -> Result<(Self, CertifiedKeyPem), rcgen::Error> {
        let not_after = now + Duration::from_secs(CA_VALIDITY_DAYS * SECS_PER_DAY);
        let mut params = base_params(name, Vec::new(), now, not_after)?;
        // Set the certificate's path length constraint to 0, so that this CA cannot create
        // intermediate CAs.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = generate_key()?;
        let key_pem = key.serialize_pem();
        let certified = CertifiedIssuer::self_signed(params, key)?;
        let pair = CertifiedKeyPem { certificate: certified.pem(), key: key_pem };
        Ok((Self::load(&pair)?, pair))
    }

    /// Loads the CA that belongs to the key. The PEM text may also contain other CAs.
    pub(crate) fn load(pair: &CertifiedKeyPem) -> Result<Self, rcgen::Error> {
        let pem = certificate::first_pem_certificate(pair.issuer_chain());
        let key = CaKey::load(&pem, &pair.key)?;
        let not_after = certificate::earliest_expiry(pem.as_bytes());
        let not_after = not_after.map_err(|_| rcgen::Error::CouldNotParseCertificate)?;
        let issuer = Issuer::from_ca_cert_pem(&pem, key)?;
        Ok(Self { issuer, not_after: Duration::from_secs(not_after) })
    }

    /// Signs a node certificate for both server and client authentication, because nodes accept and
    /// open connections.
    pub(crate) fn sign_node(
        &self,
        dns_name: String,
        validity: Validity,
    ) -> Result<CertifiedKeyPem, rcgen::Error> {
        self.sign_node_key(&generate_key()?, dns_name, validity)
    }

    /// Signs a node certificate for an existing private key.
    pub(crate) fn sign_node_key(
        &self,
        key: &KeyPair,
        dns_name: String,
        validity: Validity,
    ) -> Result<CertifiedKeyPem, rcgen::Error> {
        let usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        // A certificate's common name is limited to 64 characters, and the DNS name can be longer.
        // Use only the part of the DNS name before the first dot.
        let common_name = dns_name.split('.').next().unwrap_or_default().to_owned();
        self.sign(key, &common_name, vec![dns_name], usages, validity)
    }

    /// Signs a server certificate for a client listener with the given host names.
    pub(crate) fn sign_server(
        &self,
        common_name: &str,
        hosts: Vec<String>,
        validity: Validity,
    ) -> Result<CertifiedKeyPem, rcgen::Error> {
        self.sign_server_key(&generate_key()?, common_name, hosts, validity)
    }

    /// Signs a server certificate for an existing private key.
    pub(crate) fn sign_server_key(
        &self,
        key: &KeyPair,
        common_name: &str,
        hosts: Vec<String>,
        validity: Validity,
    ) -> Result<CertifiedKeyPem, rcgen::Error> {
        self.sign(key, common_name, hosts, vec![ExtendedKeyUsagePurpose::ServerAuth], validity)
    }

    fn sign(
        &self,
        key: &KeyPair,
        common_name: &str,
        names: Vec<String>,
        usages: Vec<ExtendedKeyUsagePurpose>,
        Validity { start, days }: Validity,
    ) -> Result<CertifiedKeyPem, rcgen::Error> {
        let not_after = self.not_after.min(start + Duration::from_secs(days * SECS_PER_DAY));
        let mut params = base_params(common_name, names, start, not_after)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages;
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(key, &self.issuer)?;
        Ok(CertifiedKeyPem { certificate: certificate.pem(), key: key.serialize_pem() })
    }
}

/// Generates a P-256 key. Unlike Ed25519, P-256 works with rustls, browsers, curl and phones.
fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

fn base_params(
    common_name: &str,
    names: Vec<String>,
    now: Duration,
    not_after: Duration,
) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    let epoch = date_time_ymd(1970, 1, 1);
    params.not_before = epoch + now.saturating_sub(BACKDATE);
    params.not_after = epoch + not_after;
    Ok(params)
}
