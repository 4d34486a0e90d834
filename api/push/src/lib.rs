//! Wakes phones that sleep: by Web Push (RFC 8030), which browsers and iPhones have, and UnifiedPush, which is the same
//! for phones without Google. Whoever carries it learns that a device has something, and nothing else: what is sent is
//! one constant byte, sealed for the device (RFC 8291), from a server that shows who it is (RFC 8292).
//!
//! A well-kept crate does the same (`web-push-native`), and brings 160 others; what it adds to `ring` is the two small
//! files here.

mod encryption;
mod vapid;

use std::{fmt, time::Duration};

use heliograph_egress::{RequestError, RequestLimits};
use http::{HeaderValue, Method, Request, StatusCode, Uri, header};
use http_body_util::Full;
use ring::rand::SystemRandom;
use serde::{Deserialize, Serialize};

pub use heliograph_egress::{EgressClient, EgressPolicy};
pub use vapid::{VAPID_KEY, VapidKey};

/// How long a push service may keep the call for a phone that is away: a day. The message waits longer.
const TTL: &str = "86400";
/// What a push service may take. What it says beside its status is for people.
const REQUEST_LIMITS: RequestLimits =
    RequestLimits { timeout: Duration::from_secs(10), max_body_bytes: 64 * 1024 };
/// What is sent: that there is something.
const PAYLOAD: &[u8] = b"1";
/// The longest endpoint.
const MAX_ENDPOINT_BYTES: usize = 2048;

/// How a device is called: what its browser or distributor gave it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushSubscription {
    /// The push service's address for it. Whoever has it can call the device.
    endpoint: String,
    /// Its P-256 public key, an uncompressed point (65 bytes).
    key: Vec<u8>,
    /// Its authentication secret (16 bytes).
    secret: Vec<u8>,
}

impl PushSubscription {
    /// The push service's address for it, for nobody but the device itself.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }
}

impl fmt::Debug for PushSubscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Target(…)")
    }
}

/// What is wrong with a [`PushSubscription`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSubscription {
    /// The endpoint.
    #[error("must be the https:// address that the push service gave")]
    Endpoint,
    /// The key.
    #[error("must be the subscription's P-256 public key: 65 bytes in Base64")]
    Key,
    /// The secret.
    #[error("must be the subscription's secret: 16 bytes in Base64")]
    Secret,
}

impl PushSubscription {
    /// As a browser's `PushSubscription` names it; key and secret in Base64 of either alphabet.
    ///
    /// # Errors
    /// With the first that cannot be.
    pub fn new(endpoint: &str, key: &str, secret: &str) -> Result<Self, InvalidSubscription> {
        let uri: Uri = endpoint.parse().map_err(|_| InvalidSubscription::Endpoint)?;
        let is_http = matches!(uri.scheme_str(), Some("https" | "http")) && uri.host().is_some();
        if !is_http || endpoint.len() > MAX_ENDPOINT_BYTES {
            return Err(InvalidSubscription::Endpoint);
        }
        let decode = |text: &str| {
            // The published schema allows both alphabets within one value.
            heliograph_cluster_api::base64::decode(&text.replace('-', "+").replace('_', "/")).ok()
        };
        let is_point = |key: &Vec<u8>| key.len() == encryption::PUBLIC_KEY_BYTES && key[0] == 4;
        let key = decode(key).filter(is_point).ok_or(InvalidSubscription::Key)?;
        let secret = decode(secret)
            .filter(|secret| secret.len() == 16)
            .ok_or(InvalidSubscription::Secret)?;
        Ok(Self { endpoint: endpoint.to_owned(), key, secret })
    }
}

/// Why a device was not called.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PushError {
    /// The device does not want to be called there any more: forget the target.
    #[error("the subscription has ended")]
    Gone,
    /// The push service is busy or away: try again later.
    #[error("the push service does not take it now ({0})")]
    Unavailable(String),
    /// It never will.
    #[error("the push service refuses it ({0})")]
    Rejected(StatusCode),
}

/// Calls devices.
#[derive(Clone, Debug)]
pub struct PushClient(EgressClient);

impl PushClient {
    /// One that calls push services where `outgoing` may.
    pub fn new(egress: EgressClient) -> Self {
        Self(egress)
    }

    /// Whether it may call there, as far as it can be seen without asking for the name.
    pub fn is_allowed(&self, subscription: &PushSubscription) -> bool {
        subscription.endpoint.parse().is_ok_and(|uri| self.0.is_allowed(&uri))
    }

    /// Calls a device. `now` is in seconds since the Unix epoch, `contact` a `mailto:` or `https:` address at which the
    /// push service reaches who runs this; some (Apple's) call nobody without.
    ///
    /// # Errors
    /// See [`PushError`].
    pub async fn send(
        &self,
        subscription: &PushSubscription,
        vapid_key: &VapidKey,
        contact: Option<&str>,
        now: u64,
    ) -> Result<(), PushError> {
        let uri: Uri = subscription.endpoint.parse().map_err(|_| PushError::Gone)?;
        let payload = encryption::encrypt(
            PAYLOAD,
            &subscription.key,
            &subscription.secret,
            &SystemRandom::new(),
        );
        let payload = payload.ok_or(PushError::Gone)?;
        let authorization = vapid_key.authorization_header(&uri, contact, now);
        let authorization =
            HeaderValue::from_str(&authorization).expect("Base64 is a header value");
        let request = Request::builder()
            .method(Method::POST)
            .uri(uri)
            .header(header::AUTHORIZATION, authorization)
            .header(header::CONTENT_ENCODING, "aes128gcm")
            .header(header::CONTENT_TYPE, "application/octet-stream")
            .header("ttl", TTL)
            .header("urgency", "high")
            // A phone that was away is called once.
            .header("topic", "waiting")
            .body(Full::from(payload))
            .expect("all parts were checked");
        match self.0.send(request, REQUEST_LIMITS).await {
            Err(RequestError::Forbidden) => Err(PushError::Rejected(StatusCode::FORBIDDEN)),
            Err(error) => Err(PushError::Unavailable(error.to_string())),
            Ok(response) => match response.status() {
                status if status.is_success() => Ok(()),
                StatusCode::NOT_FOUND | StatusCode::GONE => Err(PushError::Gone),
                status if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => {
                    Err(PushError::Unavailable(status.to_string()))
                }
                status => Err(PushError::Rejected(status)),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};

    use super::*;

    #[test]
    fn subscription_validates_endpoint_key_and_secret() {
        let (key, secret) = (URL_SAFE_NO_PAD.encode([4; 65]), "AAAAAAAAAAAAAAAAAAAAAA==");
        let subscription =
            |endpoint: &str, key: &str, secret| PushSubscription::new(endpoint, key, secret);
        assert!(subscription("https://push.example/x?y", &key, secret).is_ok());
        for endpoint in ["", "push.example", "ftp://push.example", "https://", "/x"] {
            assert_eq!(
                subscription(endpoint, &key, secret),
                Err(InvalidSubscription::Endpoint),
                "{endpoint}"
            );
        }
        let long = format!("https://push.example/{}", "x".repeat(MAX_ENDPOINT_BYTES));
        assert_eq!(subscription(&long, &key, secret), Err(InvalidSubscription::Endpoint));
        let compressed = URL_SAFE_NO_PAD.encode([2; 33]);
        assert_eq!(
            subscription("https://push.example", &compressed, secret),
            Err(InvalidSubscription::Key)
        );
        assert_eq!(
            subscription("https://push.example", &key, "AA"),
            Err(InvalidSubscription::Secret)
        );
    }

    #[test]
    fn secret_may_contain_line_breaks_but_no_other_stray_characters() {
        let key = URL_SAFE_NO_PAD.encode([4; 65]);
        let subscription = |secret| PushSubscription::new("https://push.example", &key, secret);
        assert!(subscription("AAAAAAAAAAAAAAAAAAAAAA==\n").is_ok());
        assert!(subscription("+/-_AAAAAAAAAAAAAAAAAA").is_ok());
        for secret in ["AAAAAAAAAAA=AAAAAAAAAAA", "AAAAAAAAAAA AAAAAAAAAAA"] {
            assert_eq!(subscription(secret), Err(InvalidSubscription::Secret), "{secret}");
        }
    }
}
