//! STUN (RFC 8489) and TURN (RFC 8656) servers that let voice and video calls traverse NAT.
//!
//! The servers are listed in the format that `RTCPeerConnection` accepts.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_mosa_wire::status::IceServer;
use ring::hmac;

/// Lifetime of the TURN credentials issued to a device.
const TURN_CREDENTIAL_TTL: Duration = Duration::from_secs(24 * 60 * 60);

/// The STUN and TURN servers that the operator has configured.
#[derive(Debug, Default)]
pub(crate) struct IceServers<'a> {
    /// STUN server URLs, in the form `stun:host:port`.
    pub(crate) stun_urls: Vec<String>,
    /// TURN server URLs, in the form `turn:host:port` or `turns:host:port`.
    pub(crate) turn_urls: Vec<String>,
    /// Secret shared with the TURN servers, used to derive credentials for devices.
    pub(crate) turn_secret: Option<&'a TurnSecret>,
}

/// Secret shared between the nodes and the TURN servers. It is never logged.
#[derive(Clone, derive_more::Debug)]
#[debug("TurnSecret(…)")]
pub struct TurnSecret(hmac::Key);

impl TurnSecret {
    /// Creates the secret from the text configured on the TURN servers, ignoring surrounding
    /// whitespace.
    pub fn from_text(text: &str) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, text.trim().as_bytes()))
    }

    /// Derives the TURN password for a username that starts with its expiry time in Unix seconds.
    /// The scheme is draft-uberti-behave-turn-rest-00, which coturn calls `use-auth-secret`.
    pub fn password(&self, username: &str) -> String {
        STANDARD.encode(hmac::sign(&self.0, username.as_bytes()))
    }
}

impl IceServers<'_> {
    /// Returns `true` if both TURN servers and a TURN secret are configured.
    pub(crate) fn has_turn(&self) -> bool {
        self.turn_secret.is_some() && !self.turn_urls.is_empty()
    }

    /// Returns the server list for the status response.
    ///
    /// TURN servers relay any traffic, so they are listed only for authenticated devices.
    /// `pseudonym` distinguishes the device without revealing its id.
    pub(crate) fn list(&self, pseudonym: Option<&str>, now_ms: u64) -> Vec<IceServer> {
        let mut servers = Vec::new();
        if !self.stun_urls.is_empty() {
            let urls = self.stun_urls.clone();
            servers.push(IceServer { urls, username: None, credential: None });
        }
        if self.has_turn()
            && let (Some(pseudonym), Some(secret)) = (pseudonym, self.turn_secret)
        {
            let username = format!("{}:{pseudonym}", now_ms / 1000 + TURN_CREDENTIAL_TTL.as_secs());
            let (urls, credential) = (self.turn_urls.clone(), Some(secret.password(&username)));
            servers.push(IceServer { urls, username: Some(username), credential });
        }
        servers
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn turn_credentials_match_coturn_test_vector() {
        // The expected credential was generated with: `printf 1800086400:ab | openssl dgst -sha1
        // -hmac north -binary | base64`
        let secret = TurnSecret::from_text("north\n");
        let servers = IceServers {
            stun_urls: vec!["stun:t:1".into()],
            turn_urls: vec!["turn:t:1".into()],
            turn_secret: Some(&secret),
        };
        let entries = json!(servers.list(Some("ab"), 1_800_000_000_000));
        assert_eq!(entries[1]["username"], "1800086400:ab");
        assert_eq!(entries[1]["credential"], "cZnKjRyzNRgcjMzFB3QchTgYy+8=");
        assert_eq!(json!(servers.list(None, 0)), json!([{ "urls": ["stun:t:1"] }]));
        assert_eq!(IceServers::default().list(Some("ab"), 0), []);
    }
}
