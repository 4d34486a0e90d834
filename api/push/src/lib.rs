//! Wakes phones that sleep: by Web Push (RFC 8030), which browsers and iPhones have, and UnifiedPush, which is the same
//! for phones without Google. Whoever carries it learns that a device has something, and nothing else: what is sent is
//! one constant byte, sealed for the device (RFC 8291), from a server that shows who it is (RFC 8292).
//!
//! A well-kept crate does the same (`web-push-native`), and brings 160 others; what it adds to `ring` is the two small
//! files here.

mod content;
mod identity;

use std::{fmt, time::Duration};

use heliograph_outgoing::{Bounds, Unanswered};
use http::{HeaderValue, Method, Request, StatusCode, Uri, header};
use http_body_util::Full;
use ring::rand::SystemRandom;
use serde::{Deserialize, Serialize};

pub use heliograph_outgoing::{May, Outgoing};
pub use identity::{IDENTITY, Identity};

/// How long a push service may keep the call for a phone that is away: a day. The message waits longer.
const TTL: &str = "86400";
/// What a push service may take. What it says beside its status is for people.
const BOUNDS: Bounds = Bounds { time: Duration::from_secs(10), bytes: 64 * 1024 };
/// What is sent: that there is something.
const CALL: &[u8] = b"1";
/// The longest endpoint.
const ENDPOINT_BYTES_MAX: usize = 2048;

/// How a device is called: what its browser or distributor gave it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// The push service's address for it. Whoever has it can call the device.
    endpoint: String,
    /// Its P-256 public key, an uncompressed point (65 bytes).
    key: Vec<u8>,
    /// Its authentication secret (16 bytes).
    secret: Vec<u8>,
}

impl Target {
    /// The push service's address for it, for nobody but the device itself.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Target(…)")
    }
}

/// What is wrong with a [`Target`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotATarget {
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

impl Target {
    /// As a browser's `PushSubscription` names it; key and secret in Base64 of either alphabet.
    ///
    /// # Errors
    /// With the first that cannot be.
    pub fn new(endpoint: &str, key: &str, secret: &str) -> Result<Self, NotATarget> {
        let uri: Uri = endpoint.parse().map_err(|_| NotATarget::Endpoint)?;
        let is_web = matches!(uri.scheme_str(), Some("https" | "http")) && uri.host().is_some();
        if !is_web || endpoint.len() > ENDPOINT_BYTES_MAX {
            return Err(NotATarget::Endpoint);
        }
        let bytes = |text: &str| {
            // The published schema allows both alphabets within one value.
            heliograph_contracts::base64::decode(&text.replace('-', "+").replace('_', "/")).ok()
        };
        let is_point = |key: &Vec<u8>| key.len() == content::POINT_BYTES && key[0] == 4;
        let key = bytes(key).filter(is_point).ok_or(NotATarget::Key)?;
        let secret = bytes(secret).filter(|secret| secret.len() == 16).ok_or(NotATarget::Secret)?;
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
    Later(String),
    /// It never will.
    #[error("the push service refuses it ({0})")]
    Refused(StatusCode),
}

/// Calls devices.
#[derive(Clone, Debug)]
pub struct Pusher(Outgoing);

impl Pusher {
    /// One that calls push services where `outgoing` may.
    pub fn new(outgoing: Outgoing) -> Self {
        Self(outgoing)
    }

    /// Whether it may call there, as far as it can be seen without asking for the name.
    pub fn reaches(&self, target: &Target) -> bool {
        target.endpoint.parse().is_ok_and(|uri| self.0.reaches(&uri))
    }

    /// Calls a device. `now` is in seconds since the Unix epoch, `contact` a `mailto:` or `https:` address at which the
    /// push service reaches who runs this; some (Apple's) call nobody without.
    ///
    /// # Errors
    /// See [`PushError`].
    pub async fn call(
        &self,
        target: &Target,
        identity: &Identity,
        contact: Option<&str>,
        now: u64,
    ) -> Result<(), PushError> {
        let uri: Uri = target.endpoint.parse().map_err(|_| PushError::Gone)?;
        let content = content::seal(CALL, &target.key, &target.secret, &SystemRandom::new());
        let content = content.ok_or(PushError::Gone)?;
        let authorization = identity.authorize(&uri, contact, now);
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
            .body(Full::from(content))
            .expect("all parts were checked");
        match self.0.ask(request, BOUNDS).await {
            Err(Unanswered::Forbidden) => Err(PushError::Refused(StatusCode::FORBIDDEN)),
            Err(error) => Err(PushError::Later(error.to_string())),
            Ok(answer) => match answer.status() {
                status if status.is_success() => Ok(()),
                StatusCode::NOT_FOUND | StatusCode::GONE => Err(PushError::Gone),
                status if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => {
                    Err(PushError::Later(status.to_string()))
                }
                status => Err(PushError::Refused(status)),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};

    use super::*;

    #[test]
    fn a_target_is_what_browsers_name() {
        let (key, secret) = (URL_SAFE_NO_PAD.encode([4; 65]), "AAAAAAAAAAAAAAAAAAAAAA==");
        let target = |endpoint: &str, key: &str, secret| Target::new(endpoint, key, secret);
        assert!(target("https://push.example/x?y", &key, secret).is_ok());
        for endpoint in ["", "push.example", "ftp://push.example", "https://", "/x"] {
            assert_eq!(target(endpoint, &key, secret), Err(NotATarget::Endpoint), "{endpoint}");
        }
        let long = format!("https://push.example/{}", "x".repeat(ENDPOINT_BYTES_MAX));
        assert_eq!(target(&long, &key, secret), Err(NotATarget::Endpoint));
        let compressed = URL_SAFE_NO_PAD.encode([2; 33]);
        assert_eq!(target("https://push.example", &compressed, secret), Err(NotATarget::Key));
        assert_eq!(target("https://push.example", &key, "AA"), Err(NotATarget::Secret));
    }

    #[test]
    fn secret_may_contain_line_breaks_but_no_other_stray_characters() {
        let key = URL_SAFE_NO_PAD.encode([4; 65]);
        let target = |secret| Target::new("https://push.example", &key, secret);
        assert!(target("AAAAAAAAAAAAAAAAAAAAAA==\n").is_ok());
        assert!(target("+/-_AAAAAAAAAAAAAAAAAA").is_ok());
        for secret in ["AAAAAAAAAAA=AAAAAAAAAAA", "AAAAAAAAAAA AAAAAAAAAAA"] {
            assert_eq!(target(secret), Err(NotATarget::Secret), "{secret}");
        }
    }
}
