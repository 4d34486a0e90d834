//! This node's ports, and the other nodes.

use std::{
    io::ErrorKind,
    net::{SocketAddr, TcpListener, TcpStream, UdpSocket},
    time::Duration,
};

use futures_util::future::join_all;
use heliograph_transport::{
    Identity, NodeId,
    quic::{ProbeError, probe},
};

use super::{Finding, State};
use crate::{
    cluster::block_on,
    config::Config,
    data_dir::{DataDir, DataDirError},
    pki::roster::Roster,
    serve,
};

/// How long another node may take to answer.
const PATIENCE: Duration = Duration::from_secs(2);
/// The subject of findings about another node.
const PEER: &str = "peer";
/// The subject of the finding that most other nodes are unreachable.
pub(super) const QUORUM: &str = "quorum";

pub(super) fn look(config: &Config, mut tell: impl FnMut(Finding)) {
    let is_running =
        matches!(DataDir::open_known(&config.node.data_dir), Err(DataDirError::Locked(_)));
    for (key, address) in ports(config) {
        tell(if is_running { answers(key, address) } else { is_free(key, address) });
    }
    // An unusable certificate was already reported with the configuration.
    let Ok(identity) = serve::identity(config) else { return };
    let cluster_id = Roster::from(config).cluster_id;
    let members = &config.cluster.members;
    let peers = members.iter().filter(|member| member.id != config.node.id);
    let probes = peers.map(|peer| probe_peer(&identity, cluster_id, peer.id, &peer.address));
    let findings = match block_on(async { Ok(join_all(probes).await) }) {
        Ok(findings) => findings,
        Err(failure) => return tell(Finding::wrong(PEER, failure.to_string(), "try again")),
    };
    let failed = findings.iter().filter(|finding| finding.state != State::Ok).count();
    findings.into_iter().for_each(&mut tell);
    // Before the first start it is normal that the other nodes are down.
    if is_running && failed * 2 >= members.len() {
        tell(Finding::wrong(
            QUORUM,
            format!("{failed} of the {} nodes in `cluster.members` are unreachable", members.len()),
            "run `heliograph cluster status` to see which shards are unavailable",
        ));
    }
}

fn ports(config: &Config) -> Vec<(&'static str, SocketAddr)> {
    let mut ports =
        vec![("peer.listen", config.peer.listen), ("client.listen", config.client.listen)];
    ports.extend(config.admin.token_file.as_ref().map(|_| ("admin.listen", config.admin.listen)));
    ports.extend(config.health.listen.map(|listen| ("health.listen", listen)));
    ports.extend(config.mesh.listen.map(|listen| ("mesh.listen", listen)));
    ports.extend(config.mosaic.listen.map(|listen| ("mosaic.listen", listen)));
    ports
}

/// A running node's port.
fn answers(key: &str, mut address: SocketAddr) -> Finding {
    if address.ip().is_unspecified() {
        address.set_ip(match address {
            SocketAddr::V4(_) => std::net::Ipv4Addr::LOCALHOST.into(),
            SocketAddr::V6(_) => std::net::Ipv6Addr::LOCALHOST.into(),
        });
    }
    match TcpStream::connect_timeout(&address, PATIENCE) {
        Ok(_) => Finding::ok("port", format!("{key}: the node answers at {address}")),
        Err(error) => Finding::wrong(
            "port",
            format!("{key}: the node runs, and does not answer at {address}: {error}"),
            "its log says why; it may still be opening its data",
        ),
    }
}

/// A port that a node will want.
fn is_free(key: &str, address: SocketAddr) -> Finding {
    let both = TcpListener::bind(address).and_then(|_| UdpSocket::bind(address));
    let says = |what: &str| format!("{key}: {address} {what}");
    match both {
        Ok(_) => Finding::ok("port", says("is free")),
        Err(error) if error.kind() == ErrorKind::AddrInUse => {
            let advice = format!("`ss -lnptu 'sport = :{}'` says by whom", address.port());
            Finding::wrong("port", says("is taken"), advice)
        }
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Finding::warning(
            "port",
            says("is not for this user"),
            "ports below 1024 need CAP_NET_BIND_SERVICE, which the package's service has",
        ),
        Err(error) => {
            Finding::wrong("port", says(&error.to_string()), "name an address of this machine")
        }
    }
}

/// Checks both paths to a peer: QUIC for all traffic, and TCP for the tripwire.
async fn probe_peer(identity: &Identity, cluster_id: [u8; 16], node: u16, name: &str) -> Finding {
    let addresses = match tokio::net::lookup_host(name).await {
        Ok(addresses) => addresses,
        Err(error) => {
            let says = format!("node {node}: {name} is not known here: {error}");
            return Finding::wrong(PEER, says, "give it a name in DNS, or in /etc/hosts");
        }
    };
    let mut failure = ProbeError::Timeout;
    for address in addresses {
        match probe(identity, cluster_id, NodeId(node), address).await {
            Ok(()) => return probe_tripwire(node, address).await,
            // A rejection says more than a timeout at another address of the same name.
            Err(_) if matches!(failure, ProbeError::Rejected(_)) => {}
            Err(error) => failure = error,
        }
    }
    let says = format!("node {node}: the QUIC handshake with {name} failed: {failure}");
    if matches!(failure, ProbeError::Rejected(_)) {
        let advice = "check the address, and that both nodes have certificates from the same CA";
        return Finding::wrong(PEER, says, advice);
    }
    Finding::warning(PEER, says, "check that the node is running and that UDP reaches this port")
}

async fn probe_tripwire(node: u16, address: SocketAddr) -> Finding {
    let says = format!("node {node} completed a QUIC handshake at {address}");
    match tokio::time::timeout(PATIENCE, tokio::net::TcpStream::connect(address)).await {
        Ok(Ok(_)) => Finding::ok(PEER, says),
        _ => Finding::warning(
            PEER,
            format!("{says}, but accepts no TCP connection"),
            "allow TCP to this port; without it, failover after a crash is slower",
        ),
    }
}
