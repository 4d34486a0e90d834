//! The address and TLS settings of a node's client port.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use super::{DialOptions, RestClient, TlsMode, tls::BoxedStream};
use crate::address::client_ip;

/// The address and TLS settings of a node's client port.
#[derive(Clone, Debug)]
pub struct ClientEndpoint {
    /// The address of the client port.
    pub addr: SocketAddr,
    /// The TLS settings for connecting to the port.
    pub tls: TlsMode,
    /// The source address of connections, or `None` for the default.
    pub source: Option<IpAddr>,
}

impl ClientEndpoint {
    /// Creates an endpoint without TLS.
    pub fn plain(addr: SocketAddr) -> Self {
        Self { addr, tls: TlsMode::Plain, source: None }
    }

    /// Spreads `count` clients over `nodes`, and returns the endpoint of each client. Like a real
    /// device, each client has its own source address and its own TLS session cache.
    pub(crate) fn per_client(nodes: &[Self], count: u32) -> Vec<Self> {
        let endpoint = |(number, node): (u32, &Self)| Self {
            addr: node.addr,
            tls: node.tls.with_new_session_cache(),
            source: Some(client_ip(number)),
        };
        (0..count).zip(nodes.iter().cycle()).map(endpoint).collect()
    }

    /// Returns a REST client for this endpoint, authenticated with `api_key` if given.
    pub fn rest_client(&self, api_key: Option<&str>) -> RestClient {
        RestClient::new(self.addr, api_key).with_tls(self.tls.clone()).with_source(self.source)
    }

    /// Opens a connection on which the caller speaks the protocol itself.
    pub(crate) async fn connect(&self) -> std::io::Result<BoxedStream> {
        self.tls.connect(self.addr, self.source).await
    }

    /// Returns the options for opening a WebSocket to this endpoint.
    pub fn dial_options(&self, timeout: Duration) -> DialOptions {
        DialOptions { node: self.addr, source: self.source, tls: self.tls.clone(), timeout }
    }
}
