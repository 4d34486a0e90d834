//! Asks a service of the operator whether to accept each new record and blob.
//!
//! Requests are signed according to Standard Webhooks 1.0. They contain the content of public
//! records only.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_cluster_api::Env;
use heliograph_egress::{Dependency, EgressClient, EgressPolicy, RequestError, RequestLimits};
use heliograph_mosaic_wire::{PublicKey, Record, ResultCode};
use http::{Request, Uri, header};
use ring::hmac;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::{sync::Semaphore, time::timeout};

/// Maximum number of concurrent requests from one node. This is half of the node's limit for the
/// operator's services, so that submissions cannot delay payments or certificate renewals.
const MAX_CONCURRENT_REQUESTS: usize = 4;
/// Maximum size of a response, which only has to hold one short JSON field.
const MAX_RESPONSE_BYTES: usize = 4096;
/// Minimum length of the secret, as Standard Webhooks requires.
const MIN_SECRET_BYTES: usize = 24;

/// Settings of the admission webhook.
#[derive(Clone, Debug)]
pub struct AdmissionWebhookConfig {
    /// The URL that receives a `POST` request for each new record and blob.
    pub url: Uri,
    /// The key that signs the requests.
    pub secret: WebhookSecret,
    /// Maximum time to wait for one response.
    pub timeout: Duration,
    /// The decision for data about which the webhook gives no valid response.
    pub on_failure: FailurePolicy,
}

/// The decision for new data while the admission webhook fails.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum FailurePolicy {
    /// The server rejects the data with a temporary error (fail closed).
    #[default]
    Reject,
    /// The server accepts the data unchecked (fail open).
    Accept,
}

/// The key that signs requests to the admission webhook.
#[derive(Clone, derive_more::Debug)]
#[debug("WebhookSecret(…)")]
pub struct WebhookSecret(hmac::Key);

impl WebhookSecret {
    /// Parses a Base64 secret with the optional prefix `whsec_`. Returns `None` if the text is not
    /// Base64 or holds fewer than 24 bytes.
    pub fn from_text(text: &str) -> Option<Self> {
        let text = text.trim();
        let bytes = STANDARD.decode(text.strip_prefix("whsec_").unwrap_or(text)).ok()?;
        (bytes.len() >= MIN_SECRET_BYTES).then(|| Self(hmac::Key::new(hmac::HMAC_SHA256, &bytes)))
    }
}

/// The body of the webhook's response.
#[derive(Deserialize)]
#[serde(tag = "action", rename_all = "lowercase")]
enum Decision {
    Accept,
    Reject,
}

/// The client of the admission webhook.
pub(crate) struct AdmissionWebhook {
    config: AdmissionWebhookConfig,
    env: Env,
    egress: EgressClient,
    permits: Semaphore,
    /// Whether the request that finished last has failed.
    is_failing: AtomicBool,
}

impl AdmissionWebhook {
    pub(crate) fn new(config: AdmissionWebhookConfig, env: &Env) -> Self {
        Self {
            config,
            env: env.clone(),
            // The operator chooses the URL, so it may be in a private network.
            egress: EgressClient::new(Dependency::Admission, EgressPolicy::allow_all()),
            permits: Semaphore::new(MAX_CONCURRENT_REQUESTS),
            is_failing: AtomicBool::new(false),
        }
    }

    /// Asks whether to accept a verified record. Returns the result code if it is rejected.
    pub(crate) async fn admit_record(
        &self,
        client_key: Option<&PublicKey>,
        record: &Record,
    ) -> Result<(), ResultCode> {
        self.admit(|| {
            let is_public = record.is_readable_by(None);
            let is_text = is_public && record.is_plain_text();
            json!({
                "type": "record",
                "client_key": client_key.map(PublicKey::to_string),
                "bytes": record.bytes().len(),
                "id": record.id().to_string(),
                "author": record.author().to_string(),
                "signer": record.signer().to_string(),
                "kind": format!("{:016x}", record.kind().0),
                "text": is_text.then(|| String::from_utf8_lossy(record.payload())),
                "record": is_public.then(|| STANDARD.encode(record.bytes())),
            })
        })
        .await
    }

    /// Asks whether to accept a blob. Returns the result code if it is rejected.
    pub(crate) async fn admit_blob(
        &self,
        client_key: Option<&PublicKey>,
        hash: &[u8; 32],
        bytes: usize,
    ) -> Result<(), ResultCode> {
        let client_key = client_key.map(PublicKey::to_string);
        let hash = hex::encode(hash);
        let body =
            || json!({ "type": "blob", "client_key": client_key, "bytes": bytes, "hash": hash });
        self.admit(body).await
    }

    /// Sends the request that `body` builds. Waiting submissions thus hold no copy of their data.
    async fn admit(&self, body: impl FnOnce() -> Value) -> Result<(), ResultCode> {
        let is_failing = || self.is_failing.load(Ordering::Relaxed);
        let on_failure = match self.config.on_failure {
            FailurePolicy::Accept => Ok(()),
            FailurePolicy::Reject => Err(ResultCode::TEMPORARY_ERROR),
        };
        // Wait longer than one request can take, so that a hanging webhook is detected meanwhile.
        // While it fails, only the submissions that find a free permit test it.
        let max_wait = if is_failing() { Duration::ZERO } else { 2 * self.config.timeout };
        let Ok(_permit) = timeout(max_wait, self.permits.acquire()).await else {
            // A queue in front of a working webhook is not a failure. Otherwise, a spammer could
            // bypass a fail-open webhook by sending more than it can handle.
            return if is_failing() { on_failure } else { Err(ResultCode::TEMPORARY_ERROR) };
        };
        let result = self.send(body().to_string()).await;
        self.is_failing.store(result.is_err(), Ordering::Relaxed);
        match result {
            Ok(Decision::Accept) => Ok(()),
            Ok(Decision::Reject) => Err(ResultCode::UNAUTHORIZED),
            Err(_) => on_failure,
        }
    }

    async fn send(&self, body: String) -> Result<Decision, RequestError> {
        let mut id = [0; 16];
        self.env.entropy.fill(&mut id);
        let (id, timestamp) = (hex::encode(id), self.env.clock.wall_ms() / 1000);
        let signed = format!("{id}.{timestamp}.{body}");
        let signature = hmac::sign(&self.config.secret.0, signed.as_bytes());
        let request = Request::post(&self.config.url)
            .header(header::CONTENT_TYPE, "application/json")
            .header("webhook-id", id)
            .header("webhook-timestamp", timestamp)
            .header("webhook-signature", format!("v1,{}", STANDARD.encode(signature)))
            .body(body.into());
        let limits =
            RequestLimits { timeout: self.config.timeout, max_body_bytes: MAX_RESPONSE_BYTES };
        self.egress.fetch(request, limits, |body| serde_json::from_slice(body).ok()).await
    }
}
