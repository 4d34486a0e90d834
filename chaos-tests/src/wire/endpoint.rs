//! The address and TLS settings of a node's client port.

use std::{net::SocketAddr, time::Duration};

use super::{DialOptions, RestClient, TlsMode};

/// The address and TLS settings of a node's client port.
#[derive(Clone, Debug)]
pub struct ClientEndpoint {
    /// The address of the client port.
    pub addr: SocketAddr,
    /// The TLS settings for connecting to the port.
    pub tls: TlsMode,
}

impl ClientEndpoint {
    /// Creates an endpoint without TLS.
    pub fn plain(addr: SocketAddr) -> Self {
        Self { addr, tls: TlsMode::Plain }
    }

    /// Returns a REST client for this endpoint, authenticated with `api_key` if given.
    pub fn rest_client(&self, api_key: Option<&str>) -> RestClient {
        RestClient::new(self.addr, api_key).with_tls(self.tls.clone())
    }

    /// Returns the options for opening a WebSocket to this endpoint from the default source
    /// address.
    pub fn dial_options(&self, timeout: Duration) -> DialOptions {
        DialOptions { tls: self.tls.clone(), ..DialOptions::new(self.addr, timeout) }
    }
}
