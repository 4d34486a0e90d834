//! Where clients reach this gateway, as we tell them.

use heliograph_server::{Origin, Scheme};

use crate::config::MosaConfig;

/// As configured, else where the client found this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PublicUrls {
    /// `https://host`, without a slash at its end.
    http: String,
    /// `wss://host/ws`.
    pub(crate) websocket: String,
}

impl PublicUrls {
    pub(crate) fn new(config: &MosaConfig, origin: &Origin) -> Self {
        let http = match (&config.public_url, &config.websocket_url) {
            (Some(url), _) => url.trim_end_matches('/').to_owned(),
            // Both begin as was checked.
            (None, Some(url)) => {
                let http = format!("http{}", url["ws".len()..].trim_end_matches("/ws"));
                return Self { http, websocket: url.clone() };
            }
            (None, None) => {
                let scheme = match origin.scheme {
                    Scheme::Tls => "https",
                    Scheme::Plaintext => "http",
                };
                format!("{scheme}://{}", origin.host)
            }
        };
        let websocket = format!("ws{}/ws", &http["http".len()..]);
        Self { http, websocket }
    }

    /// Where a file is.
    pub(crate) fn file_url(&self, id: &str) -> String {
        format!("{}/api/v1/files/{id}", self.http)
    }
}
