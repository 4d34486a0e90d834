//! Registers devices and holds their credentials.

use std::{net::SocketAddr, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use ed25519_dalek::{Signer as _, SigningKey};
use hyper::StatusCode;
use serde_json::json;

use super::{RestClient, WireError};

/// A registered device.
#[derive(Clone, Debug)]
pub struct Device {
    /// The device id.
    pub id: String,
    /// The device's API key.
    pub api_key: String,
}

/// Registers `id` with a new key pair. The request is signed, so it works in both open and signed
/// registration modes.
///
/// # Errors
/// Returns an error if the node rejects the request or does not respond within `timeout`.
pub async fn register(
    rest: &mut RestClient,
    id: &str,
    timeout: Duration,
) -> Result<Device, WireError> {
    register_with_secret(rest, id, &rand::random(), timeout).await
}

/// Registers `id` with the key pair derived from `secret`. Retries must use the same secret,
/// because an attempt that timed out may have claimed the id.
///
/// # Errors
/// Returns an error if the node rejects the request or does not respond within `timeout`.
pub async fn register_with_secret(
    rest: &mut RestClient,
    id: &str,
    secret: &[u8; 32],
    timeout: Duration,
) -> Result<Device, WireError> {
    let signing_key = SigningKey::from_bytes(secret);
    let mut body = json!({
        "device_id": id,
        "public_key": BASE64.encode(signing_key.verifying_key().as_bytes()),
    });
    // Sign the registration only if the node returns a challenge. An older build may not support
    // challenges. Such a build accepts a new device without a signature.
    let challenge_response =
        rest.get(&format!("/api/v1/auth/challenge?device_id={id}"), timeout).await?;
    if let (Some(text), Some(challenge)) =
        (challenge_response.body["text"].as_str(), challenge_response.body.get("challenge"))
    {
        body["signature"] = BASE64.encode(signing_key.sign(text.as_bytes()).to_bytes()).into();
        body["challenge"] = challenge.clone();
    }
    let reply = rest.post("/api/v1/auth/register", &body, timeout).await?;
    match (reply.status, reply.body["api_key"].as_str()) {
        (StatusCode::OK | StatusCode::CREATED, Some(api_key)) => {
            Ok(Device { id: id.to_owned(), api_key: api_key.to_owned() })
        }
        _ => Err(reply.into_error()),
    }
}

impl Device {
    /// Returns a REST client for `node` that authenticates as this device.
    pub fn rest_client(&self, node: SocketAddr) -> RestClient {
        RestClient::new(node, Some(&self.api_key))
    }
}
