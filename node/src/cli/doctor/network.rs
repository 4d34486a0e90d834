//! Checks this node's listen ports, its DNS names and the connections to its peers.

use std::{
    collections::BTreeSet,
    io::ErrorKind,
    net::{SocketAddr, TcpListener, TcpStream, ToSocketAddrs as _, UdpSocket},
    time::Duration,
};

use futures_util::future::join_all;
use heliograph_transport::{
    Identity, NodeId,
    quic::{ProbeError, probe},
};

use super::{Finding, Severity};
use crate::{
    cli::runtime::block_on,
    config::Config,
    data_dir::{DataDir, DataDirError},
    pki::cluster_file::ClusterFile,
    serve,
};

/// Timeout for opening a TCP connection to this node or a peer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The name under which `doctor` reports whether another node is reachable.
const PEER_CHECK: &str = "peer";
/// The name under which `doctor` reports that at least half of the cluster's nodes are unreachable.
pub(super) const QUORUM_CHECK: &str = "quorum";

pub(super) fn run_checks(config: &Config, mut report: impl FnMut(Finding)) {
    let is_running =
        matches!(DataDir::open_existing(&config.node.data_dir), Err(DataDirError::Locked(_)));
    for (key, address) in config.listen_addresses() {
        report(if is_running {
            check_port_listening(key, address)
        } else {
            check_port_free(key, address)
        });
    }
    config.acme.names.iter().for_each(|name| report(check_dns(name)));
    // Probing the peers requires this node's certificate. If it cannot be loaded, stop silently,
    // because the configuration check has already reported the error.
    let Ok(identity) = serve::load_identity(config) else { return };
    let cluster_id = ClusterFile::from(config).cluster_id;
    let (members, seeds) = (&config.cluster.members, &config.cluster.seeds);
    let peers = members.iter().filter(|member| seeds.is_empty() && member.id != config.node.id);
    let peers = peers.map(|peer| (Some(peer.id), &peer.address));
    let other_seeds = seeds.iter().filter(|seed| Some(*seed) != config.node.address.as_ref());
    let peers = peers.chain(other_seeds.map(|seed| (None, seed)));
    let probes = peers.map(|(id, address)| probe_peer(&identity, cluster_id, id, address));
    let findings = match block_on(async { Ok(join_all(probes).await) }) {
        Ok(findings) => findings,
        Err(failure) => {
            return report(Finding::error(PEER_CHECK, failure.to_string(), "try again"));
        }
    };
    let failed = findings.iter().filter(|finding| finding.severity != Severity::Ok).count();
    findings.into_iter().for_each(&mut report);
    // Report a lost quorum only if this node is running. Before a cluster's first start, it is
    // normal that the other nodes are down.
    if is_running && seeds.is_empty() && failed * 2 >= members.len() {
        report(Finding::error(
            QUORUM_CHECK,
            format!("{failed} of the {} nodes in `cluster.members` are unreachable", members.len()),
            "run `heliograph cluster status` to see which shards are unavailable",
        ));
    }
}

/// Checks that a name in `acme.names` is in DNS. Only the operator knows the public address of the
/// node, so the finding shows the addresses for comparison.
fn check_dns(name: &str) -> Finding {
    match (name, 0).to_socket_addrs() {
        Ok(addresses) => {
            let addresses = BTreeSet::from_iter(addresses.map(|address| address.ip().to_string()));
            Finding::ok("DNS", format!("{name} points to {}", Vec::from_iter(addresses).join(", ")))
        }
        Err(error) => Finding::warning(
            "DNS",
            format!("cannot resolve {name}: {error}"),
            "create an A or AAAA record for this name: without one, ACME issues no certificate",
        ),
    }
}

/// Checks that a running node accepts connections on a configured port.
fn check_port_listening(key: &str, mut address: SocketAddr) -> Finding {
    if address.ip().is_unspecified() {
        // A listener on `[::]` also serves IPv4, and a host with IPv6 disabled has no `::1`.
        address.set_ip(std::net::Ipv4Addr::LOCALHOST.into());
    }
    match TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) {
        Ok(_) => Finding::ok("port", format!("{key}: the node is listening on {address}")),
        Err(error) => Finding::error(
            "port",
            format!(
                "{key}: the node is running, but does not accept connections on {address}: \
                 {error}"
            ),
            "check the node's log; the node may still be opening its data directory",
        ),
    }
}

/// Checks that a configured port of a stopped node can be bound.
fn check_port_free(key: &str, address: SocketAddr) -> Finding {
    let result = TcpListener::bind(address).and_then(|_| UdpSocket::bind(address));
    let message = |state: &str| format!("{key}: {address} {state}");
    match result {
        Ok(_) => Finding::ok("port", message("is free")),
        Err(error) if error.kind() == ErrorKind::AddrInUse => {
            let advice = format!("find the process with `ss -lnptu 'sport = :{}'`", address.port());
            Finding::error("port", message("is in use"), advice)
        }
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Finding::warning(
            "port",
            message("cannot be bound by this user"),
            "ports below 1024 require CAP_NET_BIND_SERVICE, which the packaged systemd service \
             has",
        ),
        Err(error) => Finding::error(
            "port",
            message(&error.to_string()),
            "use an address that belongs to this machine",
        ),
    }
}

/// Checks that another node is reachable over both QUIC and TCP. Nodes send all their data over
/// QUIC. They also keep an idle TCP connection open, only to detect quickly when the other node
/// crashes. `id` is `None` for a seed, which may be any node.
async fn probe_peer(
    identity: &Identity,
    cluster_id: [u8; 16],
    id: Option<u16>,
    name: &str,
) -> Finding {
    let node = id.map_or("seed".to_owned(), |id| format!("node {id}"));
    let addresses = match tokio::net::lookup_host(name).await {
        Ok(addresses) => addresses,
        Err(error) => {
            let message = format!("{node}: cannot resolve {name}: {error}");
            return Finding::error(PEER_CHECK, message, "add the host name to DNS or /etc/hosts");
        }
    };
    let mut failure = ProbeError::Timeout;
    for address in addresses {
        match probe(identity, cluster_id, id.map(NodeId), address).await {
            Ok(()) => return probe_tripwire(&node, address).await,
            // If the peer rejected the handshake at an earlier address, keep that error. It is more
            // informative than a timeout at another address of the same host.
            Err(_) if matches!(failure, ProbeError::Rejected(_)) => {}
            Err(error) => failure = error,
        }
    }
    let message = format!("{node}: the QUIC handshake with {name} failed: {failure}");
    if matches!(failure, ProbeError::Rejected(_)) {
        let advice = "check the address, and that both nodes have certificates from the same CA";
        return Finding::error(PEER_CHECK, message, advice);
    }
    Finding::warning(
        PEER_CHECK,
        message,
        "check that the node is running and that UDP reaches this port",
    )
}

async fn probe_tripwire(node: &str, address: SocketAddr) -> Finding {
    let message = format!("{node} completed a QUIC handshake at {address}");
    match tokio::time::timeout(CONNECT_TIMEOUT, tokio::net::TcpStream::connect(address)).await {
        Ok(Ok(_)) => Finding::ok(PEER_CHECK, message),
        _ => Finding::warning(
            PEER_CHECK,
            format!("{message}, but does not accept TCP connections"),
            "allow TCP to this port; without it, failover after a crash is slower",
        ),
    }
}
