//! Where a node serves clients.

use std::{net::SocketAddr, time::Duration};

use super::{DialOptions, RestClient, TlsMode};

/// The client port of a node.
#[derive(Clone, Debug)]
pub struct ClientEndpoint {
    /// Its address.
    pub addr: SocketAddr,
    /// What it speaks.
    pub tls: TlsMode,
}

impl ClientEndpoint {
    /// One without TLS.
    pub fn plain(addr: SocketAddr) -> Self {
        Self { addr, tls: TlsMode::Plain }
    }

    /// A REST client, with the API key of a device where there is one.
    pub fn rest_client(&self, api_key: Option<&str>) -> RestClient {
        RestClient::new(self.addr, api_key).with_tls(self.tls.clone())
    }

    /// A way to connect a WebSocket, from the system's choice of source address.
    pub fn dial_options(&self, timeout: Duration) -> DialOptions {
        DialOptions { tls: self.tls.clone(), ..DialOptions::new(self.addr, timeout) }
    }
}
