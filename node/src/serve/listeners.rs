//! Configures a node's listeners, and explains why an address cannot be bound.

use std::{
    io::{self, ErrorKind},
    net::SocketAddr,
    sync::Arc,
};

use heliograph_cluster as cluster;
use heliograph_cluster_api::Env;
use heliograph_server::{self as server, ListenerConfig};
use heliograph_transport::{
    Capabilities, NodeId,
    identity::Identity,
    quic::{BindError, QuicConfig, QuicLimits, QuicNetwork},
};

use super::{certificates::Certificates, shutdown_budget::ShutdownBudget};
use crate::{
    config::{ClientTls, Config},
    exit::{ExitError, ExitReason},
    frontends::AcmeFrontend,
    server_dir::ServerDir,
};

/// Returns the error for a listen address that cannot be bound, with advice for the operator.
pub(super) fn listen_error(config: &Config, address: SocketAddr, error: &io::Error) -> ExitError {
    let found = config.listen_addresses().into_iter().find(|(_, listen)| *listen == address);
    let key = found.map_or("the listen address".to_owned(), |(key, _)| format!("`{key}`"));
    let file = ServerDir::of(config).map(|dir| format!(" in {}", dir.config_file().display()));
    let change = format!("change {key}{}", file.unwrap_or_default());
    // An address that is in use or missing may become available, for example once the network is up
    // after a reboot. Its exit code therefore lets systemd restart the node.
    let (reason, advice) = match error.kind() {
        ErrorKind::AddrInUse => (
            ExitReason::AddressInUse,
            format!(
                "Stop the program that `sudo ss -lnptu 'sport = :{}'` shows, or {change}",
                address.port()
            ),
        ),
        ErrorKind::AddrNotAvailable => {
            (ExitReason::AddressInUse, format!("Add that address to this machine, or {change}"))
        }
        ErrorKind::PermissionDenied => (
            ExitReason::Configuration,
            format!(
                "Ports below 1024 need a privilege: run `sudo setcap cap_net_bind_service=+ep {}` \
                 once, or {change}",
                std::env::current_exe().unwrap_or_else(|_| "heliograph".into()).display()
            ),
        ),
        _ => (ExitReason::Configuration, format!("To use another address, {change}")),
    };
    ExitError::new(reason, anyhow::anyhow!("cannot listen on {address}: {error}. {advice}"))
}

/// Binds the address on which this node accepts connections from other nodes.
pub(super) fn bind_network(
    config: &Config,
    identity: Identity,
) -> Result<Arc<QuicNetwork>, ExitError> {
    let listen = config.peer.listen;
    let quic = QuicConfig {
        node: NodeId(config.node.id),
        cluster_id: config.cluster_id(),
        listen,
        identity,
        limits: QuicLimits::default(),
        capabilities: Capabilities::new(Env::system().random_u64(), cluster::SUPPORTED_FEATURES),
    };
    QuicNetwork::bind(quic).map_err(|error| {
        if let BindError::Socket { source, .. } = &error {
            return listen_error(config, listen, source);
        }
        ExitError::new(ExitReason::Configuration, error)
            .context(format!("`peer.listen`: cannot listen on {listen} (UDP and TCP)"))
    })
}

/// Builds the configuration of the client, admin and health listeners.
pub(super) fn server_config(
    config: &Config,
    certificates: &Certificates,
    acme: Option<&AcmeFrontend>,
) -> server::ServerConfig {
    let client = &config.client;
    let mut client_listener =
        ListenerConfig::new(client.listen, certificates.client_security(config, acme));
    client_listener.limits.max_connections = client.max_connections;
    client_listener.limits.keep_alive_timeout = client.keep_alive_timeout;
    if let Some(size) = client.max_memory {
        client_listener.limits.max_memory_bytes =
            usize::try_from(size.bytes()).unwrap_or(usize::MAX);
    }
    client_listener.limits.drain_timeout =
        ShutdownBudget::new(config.shutdown.timeout).request_drain;
    // Without TLS, the port is on loopback, where other hosts reach it only through a local proxy.
    let local_proxy = (client.tls == ClientTls::Off).then(|| server::Subnet::LOOPBACK.to_vec());
    client_listener.trusted_proxies =
        client.trusted_proxies.clone().or(local_proxy).unwrap_or_default();
    client_listener.forwarding_header = client.forwarding_header;
    client_listener.proxy_protocol = config.proxy_protocol_config();
    let admin_listener = config.admin.token_file.as_ref().map(|_| ListenerConfig {
        proxy_protocol: config.proxy_protocol_config(),
        trusted_proxies: config.admin.trusted_proxies.clone(),
        forwarding_header: config.admin.forwarding_header,
        ..ListenerConfig::internal(config.admin.listen, certificates.admin_security(config))
    });
    server::ServerConfig {
        client: client_listener,
        admin: admin_listener,
        health: config.health.listen,
    }
}
