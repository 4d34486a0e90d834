//! The OpenID Connect authorization code flow, with PKCE, state and nonce.

use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use heliograph_cluster_api::BoxFuture;
use heliograph_egress::{EgressClient, EgressPolicy, RequestError, RequestLimits};
use openidconnect::{
    AdditionalClaims, AsyncHttpClient, AuthType, AuthorizationCode, ClientId, ClientSecret,
    CsrfToken, EndpointMaybeSet, EndpointNotSet, EndpointSet, HttpRequest, HttpResponse, IssuerUrl,
    Nonce, OAuth2TokenResponse as _, PkceCodeChallenge, PkceCodeVerifier, RedirectUrl, Scope,
    SubjectIdentifier, TokenResponse as _, UserInfoClaims,
    core::{
        CoreAuthenticationFlow, CoreClient, CoreClientAuthMethod, CoreGenderClaim, CoreIdToken,
        CoreProviderMetadata,
    },
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::time::Instant;

use super::config::{OidcConfig, is_confidential, merge_claims};

/// The path to which the identity provider sends the browser back.
pub(super) const CALLBACK_PATH: &str = "oidc/callback";
/// Limits for one request to the identity provider. An ID token with 1,000 groups has about 60 KB.
const LIMITS: RequestLimits =
    RequestLimits { timeout: Duration::from_secs(10), max_body_bytes: 512 * 1024 };
/// Time for which the provider's metadata and keys are reused, so that a withdrawn key soon stops
/// working.
const METADATA_LIFETIME: Duration = Duration::from_secs(5 * 60);

type Client = CoreClient<
    EndpointSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointMaybeSet,
    EndpointMaybeSet,
>;

/// A step of the sign-in failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot {step}: {cause:.300}")]
pub(super) struct ProviderError {
    step: &'static str,
    cause: String,
}

/// Returns a function that describes an error of `step` with its direct cause.
fn failed<E: std::error::Error>(step: &'static str) -> impl Fn(E) -> ProviderError {
    move |error| {
        let source = error.source().map(|source| format!(": {source}")).unwrap_or_default();
        ProviderError { step, cause: format!("{error}{source}") }
    }
}

/// The secrets of an unfinished sign-in. The browser keeps them, so any node can finish it and
/// strangers use no memory.
pub(super) struct PendingSignIn {
    pub(super) state: String,
    nonce: String,
    verifier: String,
}

impl PendingSignIn {
    pub(super) fn encode(&self) -> String {
        format!("{}.{}.{}", self.state, self.nonce, self.verifier)
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        let mut parts = text.splitn(3, '.').map(str::to_owned);
        Some(Self { state: parts.next()?, nonce: parts.next()?, verifier: parts.next()? })
    }
}

/// The claims that OpenID Connect does not define, such as `groups`.
#[derive(Debug, Serialize, Deserialize)]
struct CustomClaims {
    #[serde(flatten)]
    claims: Map<String, Value>,
}
impl AdditionalClaims for CustomClaims {}

/// Sends the library's requests through the node's outbound HTTP client.
struct Http(EgressClient);

impl<'c> AsyncHttpClient<'c> for Http {
    type Error = RequestError;
    type Future = BoxFuture<'c, Result<HttpResponse, RequestError>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(async move {
            // The provider's metadata could name an endpoint without TLS.
            if !is_confidential(request.uri()) {
                return Err(RequestError::Forbidden);
            }
            Ok(self.0.send(request.map(Into::into), LIMITS).await?.map(Vec::from))
        })
    }
}

/// The identity provider.
pub(super) struct Provider {
    pub(super) config: OidcConfig,
    http: Http,
    /// The client from the last discovery, and the time of that discovery.
    discovered: Mutex<Option<(Client, Instant)>>,
}

impl Provider {
    pub(super) fn new(config: OidcConfig) -> Self {
        // The operator configured the issuer, which often has a private address.
        let http = Http(EgressClient::new(EgressPolicy::allow_all()));
        Self { config, http, discovered: Mutex::default() }
    }

    /// Starts a sign-in. Returns the provider's URL to which the browser must go.
    pub(super) async fn start(&self) -> Result<(String, PendingSignIn), ProviderError> {
        let client = self.client().await?;
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let flow = CoreAuthenticationFlow::AuthorizationCode;
        let scopes = self.config.scopes.iter().filter(|scope| *scope != "openid");
        let (url, state, nonce) = client
            .authorize_url(flow, CsrfToken::new_random, Nonce::new_random)
            .add_scopes(scopes.cloned().map(Scope::new))
            .set_pkce_challenge(challenge)
            .url();
        let [state, nonce, verifier] =
            [state.secret(), nonce.secret(), verifier.secret()].map(String::clone);
        Ok((url.into(), PendingSignIn { state, nonce, verifier }))
    }

    /// Redeems an authorization code, and returns the user's verified claims.
    pub(super) async fn finish(
        &self,
        code: String,
        pending: PendingSignIn,
    ) -> Result<Value, ProviderError> {
        let client = self.client().await?;
        let step = "redeem the authorization code";
        let request = client.exchange_code(AuthorizationCode::new(code)).map_err(failed(step))?;
        let request = request.set_pkce_verifier(PkceCodeVerifier::new(pending.verifier));
        let tokens = request.request_async(&self.http).await.map_err(failed(step))?;
        let missing = || ProviderError { step, cause: "the response has no ID token".into() };
        let (id_token, nonce) = (tokens.id_token().ok_or_else(missing)?, Nonce::new(pending.nonce));
        let (subject, mut claims) = match verify(&client, id_token, &nonce) {
            Ok(verified) => verified,
            // The provider may have rotated its keys.
            Err(_) => verify(&self.discover().await?, id_token, &nonce)?,
        };
        // Some providers keep ID tokens small, and report the other claims only on request.
        if !self.config.has_all_claims(&claims)
            && let Ok(request) = client.user_info(tokens.access_token().clone(), Some(subject))
        {
            let step = "read the user's claims";
            let info: UserInfoClaims<CustomClaims, CoreGenderClaim> =
                request.request_async(&self.http).await.map_err(failed(step))?;
            claims = merge_claims(&claims, serde_json::to_value(info).map_err(failed(step))?);
        }
        Ok(claims)
    }

    async fn client(&self) -> Result<Client, ProviderError> {
        let discovered = self.discovered.lock().clone();
        match discovered {
            Some((client, time)) if time.elapsed() < METADATA_LIFETIME => Ok(client),
            _ => self.discover().await,
        }
    }

    /// Fetches the provider's metadata and keys.
    async fn discover(&self) -> Result<Client, ProviderError> {
        let (config, step) = (&self.config, "discover the identity provider");
        let issuer = IssuerUrl::new(config.issuer.clone()).map_err(failed(step))?;
        let redirect = RedirectUrl::new(config.url(CALLBACK_PATH)).map_err(failed(step))?;
        let metadata = CoreProviderMetadata::discover_async(issuer, &self.http);
        let metadata = metadata.await.map_err(failed(step))?;
        let methods = metadata.token_endpoint_auth_methods_supported();
        let has_basic = methods
            .is_none_or(|methods| methods.contains(&CoreClientAuthMethod::ClientSecretBasic));
        let id = ClientId::new(config.client_id.clone());
        let secret = config.client_secret.as_deref().cloned().map(ClientSecret::new);
        let client = CoreClient::from_provider_metadata(metadata, id, secret)
            .set_redirect_uri(redirect)
            .set_auth_type(if has_basic { AuthType::BasicAuth } else { AuthType::RequestBody });
        *self.discovered.lock() = Some((client.clone(), Instant::now()));
        Ok(client)
    }
}

/// Checks an ID token's signature, issuer, audience, expiry and nonce. Returns its subject and all
/// its claims.
fn verify(
    client: &Client,
    id_token: &CoreIdToken,
    nonce: &Nonce,
) -> Result<(SubjectIdentifier, Value), ProviderError> {
    let step = "verify the ID token";
    let verified = id_token.claims(&client.id_token_verifier(), nonce).map_err(failed(step))?;
    // The library's claims type omits custom claims, so decode the verified payload again.
    let text = id_token.to_string();
    let payload = BASE64_URL_SAFE_NO_PAD.decode(text.split('.').nth(1).unwrap_or_default());
    let claims = serde_json::from_slice(&payload.map_err(failed(step))?).map_err(failed(step))?;
    Ok((verified.subject().clone(), claims))
}
