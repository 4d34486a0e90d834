//! The configuration sections for load balancers and outgoing requests.

use std::path::PathBuf;

use heliograph_server::Subnet;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;

/// Settings for the PROXY protocol.
#[derive(Debug, Clone, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct ProxyProtocolSection {
    /// The IP networks of the load balancers that send a PROXY protocol header, in version 1 or 2.
    /// Any host in these networks can claim any client address. An empty list disables the
    /// protocol.
    pub(crate) trusted_networks: Vec<Subnet>,
    /// The TCP listeners that are behind the load balancers, named after their sections.
    #[default(vec![Listener::Client, Listener::Acme, Listener::Mesh, Listener::Mosaic])]
    pub(crate) listeners: Vec<Listener>,
    /// Whether the trusted networks may also connect without a header. While a load balancer sends
    /// no header, its clients can then send their own and claim any address.
    pub(crate) optional: bool,
}

/// A TCP listener that can be behind a load balancer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Listener {
    /// The port for HTTP and WebSocket clients.
    Client,
    /// The port for ACME HTTP-01 challenges.
    Acme,
    /// The MQTT port.
    Mesh,
    /// The TCP port of Mosaic.
    Mosaic,
    /// The port of the admin API.
    Admin,
}

impl Listener {
    /// Returns the configuration key of the listener's address.
    pub(super) fn key(self) -> &'static str {
        match self {
            Self::Client => "client.listen",
            Self::Acme => "acme.http-listen",
            Self::Mesh => "mesh.listen",
            Self::Mosaic => "mosaic.listen",
            Self::Admin => "admin.listen",
        }
    }
}

/// Settings for outgoing requests.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct OutboundSection {
    /// PEM file with private certificate authorities (CAs) to trust, in addition to the public CAs
    /// and the system's trust store. A change takes effect after a restart. The environment variable
    /// also applies to commands that read no configuration file, such as `heliograph backup`.
    pub(crate) ca_file: Option<PathBuf>,
    /// The URL of an HTTP proxy for outgoing requests, without credentials. If unset, the node uses
    /// the environment variables `HTTPS_PROXY`, `HTTP_PROXY` and `ALL_PROXY`. A change takes effect
    /// after a restart.
    #[schemars(extend("x-allowed" = "a URL such as http://proxy.example.org:3128"))]
    pub(crate) proxy: Option<String>,
    /// File with the credentials for `proxy`, as one line of the form `USER:PASSWORD`.
    pub(crate) proxy_credentials_file: Option<PathBuf>,
    /// The domains, IP addresses and networks that the node calls without the proxy, separated by
    /// commas. If unset, the node uses the environment variable `NO_PROXY`. Loopback and cloud
    /// metadata addresses never use the proxy.
    pub(crate) no_proxy: Option<String>,
}
