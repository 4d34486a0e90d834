//! A device: its id, its key pair, its API key.

use std::{net::SocketAddr, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use ed25519_dalek::{Signer as _, SigningKey};
use hyper::StatusCode;
use serde_json::json;

use super::{Rest, WireError};

/// A registered device.
#[derive(Clone, Debug)]
pub struct Device {
    /// Its id.
    pub id: String,
    /// Its API key.
    pub key: String,
}

/// Registers `id` with a fresh key pair, signed, so that it works in open and in signed mode.
///
/// # Errors
/// When the node does not answer within `deadline`, or refuses.
pub async fn register(rest: &mut Rest, id: &str, deadline: Duration) -> Result<Device, WireError> {
    register_with(rest, id, &rand::random(), deadline).await
}

/// As [`register`], with the key pair of `secret`. Who tries again needs the same one: an attempt
/// without an answer may have taken the id.
///
/// # Errors
/// When the node does not answer within `deadline`, or refuses.
pub async fn register_with(
    rest: &mut Rest,
    id: &str,
    secret: &[u8; 32],
    deadline: Duration,
) -> Result<Device, WireError> {
    let pair = SigningKey::from_bytes(secret);
    let mut body = json!({
        "device_id": id,
        "public_key": BASE64.encode(pair.verifying_key().as_bytes()),
    });
    // Builds to compare with may know no challenges; they let a new device in without.
    let asked = rest.get(&format!("/api/v1/auth/challenge?device_id={id}"), deadline).await?;
    if let (Some(text), Some(challenge)) =
        (asked.body["text"].as_str(), asked.body.get("challenge"))
    {
        body["signature"] = BASE64.encode(pair.sign(text.as_bytes()).to_bytes()).into();
        body["challenge"] = challenge.clone();
    }
    let reply = rest.post("/api/v1/auth/register", &body, deadline).await?;
    match (reply.status, reply.body["api_key"].as_str()) {
        (StatusCode::OK | StatusCode::CREATED, Some(key)) => {
            Ok(Device { id: id.to_owned(), key: key.to_owned() })
        }
        _ => Err(reply.unexpected()),
    }
}

impl Device {
    /// A REST client of this device.
    pub fn rest(&self, node: SocketAddr) -> Rest {
        Rest::new(node, Some(&self.key))
    }
}
