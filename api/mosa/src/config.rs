//! What an operator can set of the MOSA gateway.

use std::time::Duration;

use heliograph_server::Subnet;
use heliograph_websocket as websocket;

use crate::ice_servers::TurnSecret;

/// The MOSA gateway.
#[derive(Debug, Clone)]
pub struct MosaConfig {
    /// What clients may sign that ask for no challenge: texts with `{device_id}`, `{public_key}` and `{timestamp}`.
    pub signature_texts: Vec<String>,
    /// How long the cluster may take over a request.
    pub request_timeout: Duration,
    /// Where clients reach the cluster, `https://…`: one address for all nodes.
    pub public_url: Option<String>,
    /// Hosts that are known to be this node, as its certificate says. Where there is no public URL a challenge names
    /// the one that the client asked for.
    pub hosts: Vec<String>,
    /// Where clients reach this very node by WebSocket. Status names it where there is no public URL, and
    /// without either what the client asked for.
    pub websocket_url: Option<String>,
    /// What TURN servers and nodes share.
    pub turn_secret: Option<TurnSecret>,
    /// How devices that sleep are woken.
    pub push: PushConfig,
    /// Devices' connections.
    pub socket: SocketConfig,
}

impl Default for MosaConfig {
    fn default() -> Self {
        Self {
            signature_texts: Vec::new(),
            // Two elections (2–4 s) fit, and a client's patience is seldom longer.
            request_timeout: Duration::from_secs(10),
            public_url: None,
            hosts: Vec::new(),
            websocket_url: None,
            turn_secret: None,
            push: PushConfig::default(),
            socket: SocketConfig::default(),
        }
    }
}

/// How devices that sleep are woken.
#[derive(Debug, Clone, Default)]
pub struct PushConfig {
    /// Where push services reach who runs this: `mailto:` or `https:`. Some (Apple's) call nobody without.
    pub contact: Option<String>,
    /// Networks in which push services may be beside the Internet.
    pub networks: Vec<Subnet>,
}

/// A device's connection by WebSocket.
#[derive(Debug, Clone)]
pub struct SocketConfig {
    /// How all WebSockets are kept.
    pub websocket: websocket::WebSocketConfig,
    /// How long a client may take to send `auth`.
    pub auth_timeout: Duration,
    /// The time after authentication in which the application may not be listening yet. A Pong is
    /// final only for messages that were accepted later. Earlier messages are retained.
    pub pong_grace: Duration,
    /// Messages and live frames of one connection under way at once; more wait in its socket.
    pub max_in_flight: usize,
    /// Messages the cluster may push ahead of the socket. On busy nodes it hears some 10 ms later that
    /// they were written: with 256 one mailbox could be written to faster than it was read, and filled.
    pub window_messages: u32,
    /// Bytes of content the cluster may push ahead of the socket.
    pub window_bytes: u32,
}

impl Default for SocketConfig {
    fn default() -> Self {
        Self {
            websocket: websocket::WebSocketConfig::default(),
            auth_timeout: Duration::from_secs(10),
            // An app subscribes within milliseconds, or within seconds during a cold start.
            pong_grace: Duration::from_secs(10),
            max_in_flight: 256,
            window_messages: 1024,
            window_bytes: 1024 * 1024,
        }
    }
}

/// Why a setting cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MosaConfigError {
    /// A public URL that is none.
    #[error("public-url must be an address such as https://relay.example.org")]
    PublicUrl,
    /// A WebSocket URL that is none.
    #[error("websocket-url must be an address such as wss://relay.example.org/ws")]
    WebSocketUrl,
}

impl MosaConfig {
    /// Judges the addresses.
    ///
    /// # Errors
    /// With the first that is none.
    pub fn validate(&self) -> Result<(), MosaConfigError> {
        let is_valid_url = |url: &Option<String>, schemes: [&str; 2]| {
            let has_scheme = |url: &String| {
                let uri = url.parse::<http::Uri>().ok();
                let uri = uri.filter(|uri| uri.host().is_some() && uri.query().is_none());
                uri.and_then(|uri| uri.scheme_str().map(|scheme| schemes.contains(&scheme)))
            };
            url.as_ref().is_none_or(|url| has_scheme(url) == Some(true))
        };
        if !is_valid_url(&self.public_url, ["http", "https"]) {
            return Err(MosaConfigError::PublicUrl);
        }
        match is_valid_url(&self.websocket_url, ["ws", "wss"]) {
            true => Ok(()),
            false => Err(MosaConfigError::WebSocketUrl),
        }
    }
}
