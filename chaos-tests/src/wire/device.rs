//! A device: its id, its key pair, its API key.

use std::{net::SocketAddr, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use ed25519_dalek::{Signer as _, SigningKey};
use hyper::StatusCode;
use serde_json::json;

use super::{RestClient, WireError};

/// A registered device.
#[derive(Clone, Debug)]
pub struct Device {
    /// Its id.
    pub id: String,
    /// Its API key.
    pub api_key: String,
}

/// Registers `id` with a fresh key pair, signed, so that it works in open and in signed mode.
///
/// # Errors
/// When the node does not answer within `deadline`, or refuses.
pub async fn register(
    rest: &mut RestClient,
    id: &str,
    timeout: Duration,
) -> Result<Device, WireError> {
    register_with_secret(rest, id, &rand::random(), timeout).await
}

/// As [`register`], with the key pair of `secret`. Who tries again needs the same one: an attempt
/// without an answer may have taken the id.
///
/// # Errors
/// When the node does not answer within `deadline`, or refuses.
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
    // Builds to compare with may know no challenges; they let a new device in without.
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
    /// A REST client of this device.
    pub fn rest_client(&self, node: SocketAddr) -> RestClient {
        RestClient::new(node, Some(&self.api_key))
    }
}
