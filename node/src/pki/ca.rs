//! A certificate authority: makes itself, and signs nodes or client ports.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, date_time_ymd,
};

use super::certificate;
use crate::{cli::init_tls::renewal, clock::SECS_PER_DAY};

/// How long an authority is good: replacing one touches every node, so seldom.
const CA_VALIDITY_DAYS: u64 = 3_650;
/// How long what it signs is good at most. 397 days: the longest that common clients accept of a
/// server.
pub(crate) const LEAF_VALIDITY_DAYS: u64 = 397;
/// How far a certificate reaches back: clocks of machines differ.
const BACKDATE: Duration = Duration::from_secs(3_600);

/// A certificate and its key, PEM.
#[derive(Clone)]
pub(crate) struct CertifiedKeyPem {
    /// The certificate.
    pub(crate) certificate: String,
    /// The key.
    pub(crate) key: String,
}

/// From when on and how long a certificate is good.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Validity {
    /// Since the Unix epoch.
    pub(crate) start: Duration,
    /// How many days.
    pub(crate) days: u64,
}

impl From<Duration> for Validity {
    fn from(start: Duration) -> Self {
        Self { start, days: LEAF_VALIDITY_DAYS }
    }
}

/// A certificate authority.
pub(crate) struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    /// When it ends, since the Unix epoch: nothing that it signs is good for longer.
    not_after: Duration,
}

impl CertificateAuthority {
    /// Makes a new one, named `name`, at `now` (since the Unix epoch).
    pub(crate) fn create(
        name: &str,
        now: Duration,
    ) -> Result<(Self, CertifiedKeyPem), rcgen::Error> {
        let not_after = now + Duration::from_secs(CA_VALIDITY_DAYS * SECS_PER_DAY);
        let mut params = base_params(name, Vec::new(), now, not_after)?;
        // It signs leaves alone.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = generate_key()?;
        let key_pem = key.serialize_pem();
        let certified = CertifiedIssuer::self_signed(params, key)?;
        let pair = CertifiedKeyPem { certificate: certified.pem(), key: key_pem };
        Ok((Self::load(&pair)?, pair))
    }

    /// Takes an existing one: the first in its file, where a former one stands behind it.
    pub(crate) fn load(pair: &CertifiedKeyPem) -> Result<Self, rcgen::Error> {
        let key = KeyPair::from_pem(&pair.key)?;
        let not_after = certificate::earliest_expiry(
            renewal::first_pem_certificate(&pair.certificate).as_bytes(),
        );
        let not_after = not_after.map_err(|_| rcgen::Error::CouldNotParseCertificate)?;
        let issuer = Issuer::from_ca_cert_pem(&pair.certificate, key)?;
        Ok(Self { issuer, not_after: Duration::from_secs(not_after) })
    }

    /// Signs a node: it dials and it is dialled, so both usages.
    pub(crate) fn sign_node(
        &self,
        dns_name: String,
        validity: Validity,
    ) -> Result<CertifiedKeyPem, rcgen::Error> {
        let usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        // A common name holds 64 characters, the DNS name has more: the first label is enough.
        let common_name = dns_name.split('.').next().unwrap_or_default().to_owned();
        self.sign(&common_name, vec![dns_name], usages, validity)
    }

    /// Signs a client port that is reached by `hosts`.
    pub(crate) fn sign_server(
        &self,
        common_name: &str,
        hosts: Vec<String>,
        validity: Validity,
    ) -> Result<CertifiedKeyPem, rcgen::Error> {
        self.sign(common_name, hosts, vec![ExtendedKeyUsagePurpose::ServerAuth], validity)
    }

    fn sign(
        &self,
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
        let key = generate_key()?;
        let certificate = params.signed_by(&key, &self.issuer)?;
        Ok(CertifiedKeyPem { certificate: certificate.pem(), key: key.serialize_pem() })
    }
}

/// P-256: rustls, browsers, curl and phones all take it; not all of them take Ed25519.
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
