//! Verifies tokens from external issuers, such as OpenID Connect providers. They grant the same
//! access as the cluster's own tokens.

use std::{sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use heliograph_egress::{Dependency, EgressClient, EgressPolicy, RequestLimits};
use heliograph_oidc::{Algorithm, KeySet, Verifier, unverified_issuer};
use heliograph_tasks::Supervisor;
use http::Request;
use http_body_util::Full;
use tokio::{sync::Mutex, time::Instant};
use zeroize::Zeroizing;

use super::token::{TokenOrigin, VerifiedToken};

/// The algorithms for an issuer with public keys. Identity providers commonly use these.
const JWKS_ALGORITHMS: &[Algorithm] = &[Algorithm::EdDSA, Algorithm::ES256, Algorithm::RS256];
/// Time and size limits for fetching an issuer's JWKS.
const JWKS_REQUEST_LIMITS: RequestLimits =
    RequestLimits { timeout: Duration::from_secs(10), max_body_bytes: 256 * 1024 };
/// Time after which an issuer's keys are fetched again. This bounds how long a revoked key is
/// accepted.
const JWKS_CACHE_TTL: Duration = Duration::from_secs(60 * 60);
/// Minimum time between JWKS fetches for unknown key ids, which an attacker can invent without
/// limit.
const MIN_JWKS_FETCH_INTERVAL: Duration = Duration::from_secs(60);

/// An external identity provider whose tokens are accepted.
#[derive(Clone, derive_more::Debug)]
#[debug("ExternalIssuer {{ issuer: {issuer:?}, .. }}")]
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

/// All configured external issuers and their cached keys.
pub(crate) struct ExternalIssuers {
    entries: Vec<IssuerEntry>,
    egress: EgressClient,
    tasks: Supervisor,
}

struct IssuerEntry {
    config: ExternalIssuer,
    jwks: Arc<Mutex<JwksCache>>,
}

/// The most recently fetched public keys of an issuer.
#[derive(Default)]
struct JwksCache {
    keys: Arc<KeySet>,
    fetched_at: Option<Instant>,
}

/// Derives the account name for a subject of an external issuer.
fn derive_account_name(iss: &str, sub: &str) -> String {
    let name = format!("{}\n{iss}{sub}", iss.len());
    let name = blake3::derive_key("heliograph 2026 mesh outside account v1", name.as_bytes());
    URL_SAFE_NO_PAD.encode(name)
}

impl ExternalIssuers {
    pub(crate) fn new(
        issuers: &[ExternalIssuer],
        policy: EgressPolicy,
        tasks: &Supervisor,
    ) -> Self {
        let to_entry =
            |issuer: &ExternalIssuer| IssuerEntry { config: issuer.clone(), jwks: Arc::default() };
        let egress = EgressClient::new(Dependency::TokenIssuer, policy);
        Self { entries: issuers.iter().map(to_entry).collect(), egress, tasks: tasks.clone() }
    }

    /// Verifies a token from one of the configured external issuers. Returns `None` if the token is
    /// not valid. The name of the token's account is a hash of the `iss` and `sub` claims.
    pub(crate) async fn verify(&self, token: &str, now_ms: u64) -> Option<VerifiedToken> {
        let issuer = &unverified_issuer(token)?;
        let entry = self.entries.iter().find(|entry| entry.config.issuer == *issuer)?;
        let (algorithms, keys, secret): (&[_], _, _) = match &entry.config.keys {
            IssuerKeys::Secret(secret) => (&[Algorithm::HS256], Arc::default(), Some(&secret[..])),
            IssuerKeys::Url(url) => (JWKS_ALGORITHMS, self.keys(entry, url, token).await, None),
        };
        let audience = &entry.config.audience;
        let verifier = Verifier { issuer, audience, algorithms, keys: &keys, secret };
        let claims = verifier.verify(token, now_ms / 1000).ok()?;
        Some(VerifiedToken {
            account: derive_account_name(issuer, &claims.sub),
            issued_at: claims.iat as u64,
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

    /// Returns the issuer's keys. Fetches them again if they are old, or lack the key of `token`.
    async fn keys(&self, entry: &IssuerEntry, url: &str, token: &str) -> Arc<KeySet> {
        let mut cache = Arc::clone(&entry.jwks).lock_owned().await;
        let has_key = cache.keys.has_key_for(token);
        let min_interval = if has_key { JWKS_CACHE_TTL } else { MIN_JWKS_FETCH_INTERVAL };
        if cache.fetched_at.is_some_and(|fetched_at| fetched_at.elapsed() < min_interval) {
            return Arc::clone(&cache.keys);
        }
        cache.fetched_at = Some(Instant::now());
        let (egress, request) = (self.egress.clone(), Request::get(url).body(Full::default()));
        // A task fetches the keys, so that a client cannot cancel the fetch by disconnecting.
        let fetch = self.tasks.spawn("fetch-jwks", async move {
            let parse = |body: &[u8]| serde_json::from_slice::<KeySet>(body).ok();
            // If the issuer's keys cannot be fetched, keep using the cached keys.
            if let Ok(keys) = egress.fetch(request, JWKS_REQUEST_LIMITS, parse).await {
                cache.keys = Arc::new(keys);
            }
            Arc::clone(&cache.keys)
        });
        fetch.await.ok().flatten().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;
    use tokio::{
        io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
        net::TcpListener,
    };

    use super::*;

    #[tokio::test]
    async fn keys_arrive_after_the_request_that_fetches_them_is_canceled() {
        const NOW_MS: u64 = 2_000_000_000_000;
        let jwks = include_str!("../../tests/gateway/issuer.json");
        let fixture: Value = serde_json::from_str(jwks).unwrap();
        let token = fixture["tokens"][0].as_str().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let issuer = ExternalIssuer {
            issuer: "https://id.example.org".into(),
            audience: "heliograph".into(),
            keys: IssuerKeys::Url(format!("http://{}/jwks", listener.local_addr().unwrap())),
        };
        let issuers =
            ExternalIssuers::new(&[issuer], EgressPolicy::allow_all(), &Supervisor::default());
        let (mut stream, _) = tokio::select! {
            _ = issuers.verify(token, NOW_MS) => panic!("the issuer has not responded yet"),
            accepted = listener.accept() => accepted.unwrap(),
        };
        let mut head = BufReader::new(&mut stream).lines();
        while head.next_line().await.unwrap().is_some_and(|line| !line.is_empty()) {}
        let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{jwks}", jwks.len());
        stream.write_all(response.as_bytes()).await.unwrap();
        assert!(issuers.verify(token, NOW_MS).await.is_some());
    }
}
