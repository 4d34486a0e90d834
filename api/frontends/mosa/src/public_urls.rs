//! Public URLs that the gateway advertises to clients.

use std::sync::Arc;

use heliograph_server::{RequestOrigin, Scheme};
use parking_lot::Mutex;

/// The gateway's public URLs, taken from the configuration or else from the client's request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PublicUrls {
    /// Base HTTP URL, such as `https://host`, without a trailing slash.
    http: String,
    /// WebSocket URL, such as `wss://host/ws`.
    pub(crate) websocket: String,
}

impl PublicUrls {
    fn new(public_url: Option<&str>, websocket_url: Option<&str>, origin: &RequestOrigin) -> Self {
        let http = match (public_url, websocket_url) {
            (Some(url), _) => url.trim_end_matches('/').to_owned(),
            // `MosaConfig::validate` has checked the URL schemes, so slicing off the prefix is
            // safe.
            (None, Some(url)) => {
                let http = format!("http{}", url["ws".len()..].trim_end_matches("/ws"));
                return Self { http, websocket: url.to_owned() };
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

    /// Returns the download URL of a file.
    pub(crate) fn file_url(&self, id: &str) -> String {
        format!("{}/api/v1/files/{id}", self.http)
    }
}

/// The most recently computed public URLs, cached because most clients get the same ones.
pub(crate) struct PublicUrlCache {
    public_url: Option<String>,
    websocket_url: Option<String>,
    latest: Mutex<Arc<PublicUrls>>,
}

impl PublicUrlCache {
    pub(crate) fn new(public_url: Option<String>, websocket_url: Option<String>) -> Self {
        Self { public_url, websocket_url, latest: Mutex::default() }
    }

    /// Returns the public URLs to advertise to a client that connected through `origin`.
    pub(crate) fn get(&self, origin: &RequestOrigin) -> Arc<PublicUrls> {
        let urls =
            PublicUrls::new(self.public_url.as_deref(), self.websocket_url.as_deref(), origin);
        let mut cached = self.latest.lock();
        if **cached != urls {
            *cached = Arc::new(urls);
        }
        Arc::clone(&cached)
    }
}
