//! Verifies tokens from external issuers, such as OpenID Connect providers. They grant the same
//! access as the cluster's own tokens.

use std::{fmt, time::Duration};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use heliograph_egress::{EgressClient, RequestLimits};
use http::Request;
use http_body_util::Full;
use jsonwebtoken::{Algorithm, DecodingKey, Validation, jwk::JwkSet};
use serde::Deserialize;
use tokio::{sync::Mutex, time::Instant};
use zeroize::Zeroizing;

use super::token::{TokenOrigin, VerifiedToken};

/// Time and size limits for fetching an issuer's JWKS.
const JWKS_REQUEST_LIMITS: RequestLimits =
    RequestLimits { timeout: Duration::from_secs(10), max_body_bytes: 256 * 1024 };
/// Time after which an issuer's keys are fetched again. This bounds how long a revoked key is
/// accepted.
const JWKS_CACHE_TTL: Duration = Duration::from_secs(60 * 60);
/// Minimum time between JWKS fetches for unknown key ids, which an attacker can invent without
/// limit.
const MIN_JWKS_FETCH_INTERVAL: Duration = Duration::from_secs(60);
/// Tolerance for clock skew between the issuer and this node.
const LEEWAY_SECONDS: f64 = 60.0;
/// The end of the year 9999, in seconds since the Unix epoch. A later expiry is not a real date.
const MAX_EXPIRY: f64 = 253_402_300_799.0;

/// An external identity provider whose tokens are accepted.
#[derive(Clone)]
pub struct ExternalIssuer {
    /// The required value of the `iss` claim.
    pub issuer: String,
    /// The required value of the `aud` claim.
    pub audience: String,
    /// The keys that verify the issuer's tokens.
    pub keys: IssuerKeys,
}

/// Where the keys come from that verify the tokens of an external identity provider.
#[derive(Clone)]
pub enum IssuerKeys {
    /// URL of the issuer's public keys (JWKS, RFC 7517), for EdDSA, ES256 and RS256.
    Url(String),
    /// A shared secret, for HS256.
    Secret(Zeroizing<String>),
}

impl fmt::Debug for ExternalIssuer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ExternalIssuer").field("issuer", &self.issuer).finish_non_exhaustive()
    }
}

/// The claims that are checked here; `jsonwebtoken` checks `iss` and `aud`. Times are seconds since
/// the Unix epoch and may have a fraction (RFC 7519, section 2).
#[derive(Deserialize)]
struct Claims {
    sub: String,
    exp: f64,
    #[serde(default)]
    nbf: f64,
    #[serde(default)]
    iat: f64,
}

/// The issuer claim, read before verification to select the key.
#[derive(Deserialize)]
struct UnverifiedClaims {
    iss: String,
}

/// All configured external issuers and their cached keys.
pub(crate) struct ExternalIssuers {
    entries: Vec<IssuerEntry>,
    egress: EgressClient,
}

struct IssuerEntry {
    config: ExternalIssuer,
    jwks: Mutex<JwksCache>,
}

/// The most recently fetched public keys of an issuer.
#[derive(Default)]
struct JwksCache {
    set: Option<JwkSet>,
    fetched_at: Option<Instant>,
}

/// Derives the account name for a subject of an external issuer.
fn derive_account_name(iss: &str, sub: &str) -> String {
    let name = format!("{}\n{iss}{sub}", iss.len());
    let name = blake3::derive_key("heliograph 2026 mesh outside account v1", name.as_bytes());
    URL_SAFE_NO_PAD.encode(name)
}

impl ExternalIssuers {
    pub(crate) fn new(issuers: &[ExternalIssuer], egress: EgressClient) -> Self {
        let to_entry = |issuer: &ExternalIssuer| IssuerEntry {
            config: issuer.clone(),
            jwks: Mutex::default(),
        };
        Self { entries: issuers.iter().map(to_entry).collect(), egress }
    }

    /// Verifies a token from one of the configured external issuers. Returns `None` if the token is
    /// not valid. The name of the token's account is a hash of the `iss` and `sub` claims.
    pub(crate) async fn verify(&self, token: &str, now_ms: u64) -> Option<VerifiedToken> {
        let payload = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
        let UnverifiedClaims { iss } = serde_json::from_slice(&payload).ok()?;
        let entry = self.entries.iter().find(|entry| entry.config.issuer == iss)?;
        let header = jsonwebtoken::decode_header(token).ok()?;
        let key = match (&entry.config.keys, header.alg) {
            (IssuerKeys::Secret(secret), Algorithm::HS256) => {
                DecodingKey::from_secret(secret.as_bytes()).ok()?
            }
            (IssuerKeys::Url(url), Algorithm::EdDSA | Algorithm::ES256 | Algorithm::RS256) => {
                self.decoding_key(entry, url, header.kid.as_deref()).await?
            }
            _ => return None,
        };
        // It is safe to use the algorithm from the token's header, because the `match` above
        // accepts only algorithms that fit the configured type of key.
        let mut validation = Validation::new(header.alg);
        validation.set_issuer(&[&entry.config.issuer]);
        validation.set_audience(&[&entry.config.audience]);
        // Require `iss` and `aud`. Otherwise `jsonwebtoken` would skip the check of a claim that is
        // missing or has the wrong type.
        validation.set_required_spec_claims(&["iss", "aud"]);
        // Turn off the expiry check of `jsonwebtoken`. The code below checks the token's expiry
        // against `now_ms`.
        validation.validate_exp = false;
        let Claims { sub, exp, nbf, iat } =
            jsonwebtoken::decode::<Claims>(token, &key, &validation).ok()?.claims;
        let now = (now_ms / 1000) as f64;
        let is_within_validity = nbf.max(iat) <= now + LEEWAY_SECONDS && now < exp + LEEWAY_SECONDS;
        (is_within_validity && exp <= MAX_EXPIRY && !sub.trim().is_empty()).then(|| VerifiedToken {
            account: derive_account_name(&iss, &sub),
            issued_at: iat as u64,
            origin: TokenOrigin::External,
        })
    }

    /// Returns the account name of a user who signs in through an external token issuer.
    ///
    /// `text` has the form `ISSUER SUBJECT`, where the subject is the `sub` claim of the user's
    /// token. If only one issuer is configured, the subject alone is accepted too.
    pub(crate) fn account_for_subject(&self, text: &str) -> Option<String> {
        let mut issuers = self.entries.iter().map(|entry| entry.config.issuer.as_str());
        if let Some((iss, sub)) = text.split_once(' ')
            && issuers.clone().any(|issuer| issuer == iss)
        {
            return Some(derive_account_name(iss, sub));
        }
        let only_issuer = issuers.next().filter(|_| issuers.next().is_none())?;
        Some(derive_account_name(only_issuer, text))
    }

    /// Returns the issuer's key with `key_id`. Without an id, returns the issuer's key if there is
    /// exactly one.
    async fn decoding_key(
        &self,
        entry: &IssuerEntry,
        url: &str,
        key_id: Option<&str>,
    ) -> Option<DecodingKey> {
        let mut cache = entry.jwks.lock().await;
        let find = |cache: &JwksCache| {
            let set = cache.set.as_ref()?;
            let key = match key_id {
                Some(key_id) => set.find(key_id),
                None => set.keys.first().filter(|_| set.keys.len() == 1),
            };
            DecodingKey::from_jwk(key?).ok()
        };
        let key = find(&cache);
        let min_interval = if key.is_some() { JWKS_CACHE_TTL } else { MIN_JWKS_FETCH_INTERVAL };
        if cache.fetched_at.is_some_and(|fetched_at| fetched_at.elapsed() < min_interval) {
            return key;
        }
        cache.fetched_at = Some(Instant::now());
        let request = Request::get(url).body(Full::<Bytes>::default()).ok()?;
        match self.egress.send(request, JWKS_REQUEST_LIMITS).await {
            Ok(response) => match serde_json::from_slice(response.body()) {
                Ok(set) => cache.set = Some(set),
                Err(_) => tracing::warn!("token issuer returned an invalid JWKS"),
            },
            // If the issuer's keys cannot be fetched, keep using the cached keys.
            Err(error) => tracing::warn!(%error, "failed to fetch token issuer's JWKS"),
        }
        find(&cache)
    }
}
