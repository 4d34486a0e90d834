//! Delegation tokens, which a device signs without contacting the relay.
//!
//! `docs/reference/mosa-http.md` specifies the format.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use heliograph_cluster_api::model::DeviceId;

/// A device's permission for a gateway to send and receive its messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delegation {
    /// The device that signs.
    pub device: DeviceId,
    /// The time of signing, in Unix milliseconds.
    pub issued_ms: u64,
    /// The time at which the permission expires, in Unix milliseconds.
    pub expires_ms: u64,
}

impl Delegation {
    /// The first line of the signed text. It has spaces, so it differs from the name of any relay,
    /// which is the first line of a challenge.
    pub const CONTEXT: &str = "heliograph delegation 1";

    /// Returns the text to sign. `relay` is the host of the relay's public URL.
    pub fn text(&self, relay: &str, gateway: &DeviceId) -> String {
        let Self { device, issued_ms, expires_ms } = self;
        let relay = relay.trim_matches(['[', ']']).to_ascii_lowercase();
        let (context, device, gateway) = (Self::CONTEXT, device.as_str(), gateway.as_str());
        format!("{context}\n{relay}\n{device}\n{gateway}\n{issued_ms}\n{expires_ms}")
    }

    /// Returns the token. It omits the names that the relay knows, to fit into a radio packet.
    pub fn to_token(&self, public_key: &[u8], signature: &[u8]) -> String {
        let Self { device, issued_ms, expires_ms } = self;
        let [key, signature] = [public_key, signature].map(|bytes| URL_SAFE_NO_PAD.encode(bytes));
        format!("hgd1.{issued_ms}.{expires_ms}.{key}.{signature}.{}", device.as_str())
    }

    /// Returns the delegation, the public key and the signature in a token, without verifying them.
    /// Returns `None` if the token is malformed.
    pub fn from_token(token: &str) -> Option<(Self, Vec<u8>, Vec<u8>)> {
        let parts = Vec::from_iter(token.splitn(6, '.'));
        let ["hgd1", issued_ms, expires_ms, key, signature, device] = parts[..] else {
            return None;
        };
        let (issued_ms, expires_ms) = (issued_ms.parse().ok()?, expires_ms.parse().ok()?);
        let delegation = Self { device: DeviceId::new(device).ok()?, issued_ms, expires_ms };
        let [key, signature] = [key, signature].map(|text| URL_SAFE_NO_PAD.decode(text).ok());
        Some((delegation, key?, signature?))
    }
}
