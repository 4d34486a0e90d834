//! Establishes outgoing and incoming connections between nodes. The handshake authenticates the
//! peer and opens the connection's lanes (long-lived QUIC streams).
//!
//! 1. The node that connects (the dialer) opens a bidirectional stream and sends a handshake frame
//!    (see `hello`). The other node responds with its own frame on the same stream.
//! 2. For the control connection, the dialer also opens the tripwire.
//! 3. The dialer opens the lanes in order, and sends two bytes on each: the lane version and the
//!    lane's index.
//!
//! Either node may dial, so one working address is enough for a pair of nodes. If both dial at once,
//! the node with the lower id keeps the connection that reaches it first (see [`Peer::claim`]).

use std::{io, net::SocketAddr, sync::Arc};

use futures_util::future::select_ok;
use quinn::{Connection, Incoming, RecvStream};
use rustls_pki_types::CertificateDer;
use tokio::{
    sync::OwnedSemaphorePermit,
    time::{Duration, Instant, sleep, timeout, timeout_at},
};

use super::{
    CloseCode, HANDSHAKE_TIMEOUT, Shared,
    hello::{Hello, LinkKind, PREFIX_BYTES},
    link::{Established, TripwireSource, lane_count},
    peer::Peer,
    runtime::authenticate,
};
use crate::{
    identity::{node_dns_name, node_id_from_certificate},
    network::NodeId,
    protocol::{Mismatch, PeerInfo},
    tripwire::{self, Token},
};

/// Version byte that is sent first on each lane (a long-lived QUIC stream). The next byte is the
/// index of the lane within its connection.
const LANE_VERSION: u8 = 1;

/// Maximum time that the handshake with a peer waits for the TCP connection for crash detection
/// (the tripwire) to open, in addition to the two round trips that opening it takes.
///
/// After this time, the handshake continues without the TCP connection, which is attempted again
/// later. If a firewall blocks TCP, each new QUIC connection is therefore delayed by this time.
const TRIPWIRE_TIMEOUT: Duration = Duration::from_millis(500);

/// Head start of a peer's preferred IP address over its address in the other IP family. RFC 8305
/// (Happy Eyeballs) recommends this value.
const FALLBACK_DELAY: Duration = Duration::from_millis(250);

/// The reason why a connection to or from a peer could not be established.
#[derive(Debug, thiserror::Error)]
pub(super) enum HandshakeError {
    #[error("cannot resolve the peer's host name to an IP address")]
    Resolve(#[source] io::Error),
    #[error(
        "the peer has no address in the IP family that this node listens on; to use both IPv4 and \
         IPv6, set the address in `peer.listen` to [::]"
    )]
    NoAddress,
    #[error("cannot dial: {0}")]
    Dial(#[from] quinn::ConnectError),
    #[error("{0}")]
    Connection(#[from] quinn::ConnectionError),
    #[error("timeout")]
    Timeout,
    #[error("handshake rejected: {}", .0.reason())]
    Rejected(CloseCode),
    #[error("handshake rejected: {0}")]
    Mismatch(#[from] Mismatch),
    #[error("a QUIC stream ended early, before the handshake with the peer was complete")]
    Stream,
    #[error(
        "cannot generate a random token to authenticate the TCP connection for crash detection"
    )]
    Randomness,
    #[error("the two nodes already have a connection")]
    Redundant,
}

impl From<CloseCode> for HandshakeError {
    fn from(code: CloseCode) -> Self {
        Self::Rejected(code)
    }
}

/// Connects to `peer` at the first of its addresses that responds, and performs the handshake.
pub(super) async fn dial(
    shared: &Shared,
    peer: &Peer,
    kind: LinkKind,
) -> Result<Established, HandshakeError> {
    let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
    let connect = |address: String| async move {
        let addresses = tokio::net::lookup_host(address).await.map_err(HandshakeError::Resolve)?;
        connect_either_family(shared.local_addr, addresses, |address| async move {
            peer.record_ip(address.ip());
            let name = node_dns_name(peer.node, shared.cluster_id);
            let client = shared.client_config.read().clone();
            Ok(shared.endpoint.connect_with(client, address, &name)?.await?)
        })
        .await
    };
    let attempts = select_ok(peer.addresses().into_iter().map(connect).map(Box::pin));
    let (connection, _) = with_deadline(deadline, attempts).await?;
    let handshake = client_handshake(shared, peer, &connection, kind);
    close_on_error(shared, &connection, with_deadline(deadline, handshake).await)
}

/// Performs the TLS handshake for an incoming connection.
pub(super) async fn accept_tls(
    shared: &Shared,
    incoming: Incoming,
    deadline: Instant,
) -> Result<Connection, HandshakeError> {
    let config = Arc::new(shared.server_config.read().clone());
    with_deadline(deadline, async { Ok(authenticate(|| incoming.accept_with(config)).await?) })
        .await
}

/// Completes the handshake for an incoming peer connection, and returns the peer and the
/// connection.
pub(super) async fn accept(
    shared: &Shared,
    connection: &Connection,
    deadline: Instant,
) -> Result<(Arc<Peer>, Established), HandshakeError> {
    let handshake = server_handshake(shared, connection);
    close_on_error(shared, connection, with_deadline(deadline, handshake).await)
}

async fn with_deadline<T>(
    deadline: Instant,
    future: impl Future<Output = Result<T, HandshakeError>>,
) -> Result<T, HandshakeError> {
    timeout_at(deadline, future).await.unwrap_or(Err(HandshakeError::Timeout))
}

/// If the handshake failed, closes the connection with the close code that corresponds to the
/// error. Returns `result` unchanged.
fn close_on_error<T>(
    shared: &Shared,
    connection: &Connection,
    result: Result<T, HandshakeError>,
) -> Result<T, HandshakeError> {
    match &result {
        Ok(_) => {}
        Err(HandshakeError::Rejected(code)) => {
            shared.metrics.record_rejected_handshake(code.reason());
            code.close(connection);
        }
        Err(HandshakeError::Mismatch(mismatch)) => {
            shared.metrics.record_rejected_handshake(mismatch.close_code().reason());
            mismatch.close_code().close_with_reason(connection, &mismatch.to_string());
        }
        Err(HandshakeError::Redundant) => CloseCode::Redundant.close(connection),
        Err(HandshakeError::Timeout) => CloseCode::HandshakeTimeout.close(connection),
        Err(_) => CloseCode::BadHandshake.close(connection),
    }
    result
}

/// Connects from the socket at `local` to the first usable one of a peer's `addresses`. If the peer
/// does not respond there soon, also tries its first address in the other IP family.
pub(super) async fn connect_either_family<T, F: Future<Output = Result<T, HandshakeError>>>(
    local: SocketAddr,
    addresses: impl Iterator<Item = SocketAddr>,
    connect: impl Fn(SocketAddr) -> F,
) -> Result<T, HandshakeError> {
    let is_dual_stack = local.is_ipv6() && local.ip().is_unspecified();
    let mut usable = addresses.filter(|it| is_dual_stack || it.is_ipv4() == local.is_ipv4());
    let preferred = usable.next().ok_or(HandshakeError::NoAddress)?;
    let other = usable.find(|address| address.is_ipv4() != preferred.is_ipv4());
    let connect = |address| match address {
        // A dual-stack socket needs IPv4 addresses in IPv4-mapped IPv6 form.
        SocketAddr::V4(v4) if is_dual_stack => {
            connect((v4.ip().to_ipv6_mapped(), v4.port()).into())
        }
        address => connect(address),
    };
    let fallback = async {
        let other = other?;
        sleep(FALLBACK_DELAY).await;
        connect(other).await.ok()
    };
    tokio::select! {
        // If both attempts have succeeded, use the preferred address.
        biased;
        result = connect(preferred) => result,
        Some(connection) = fallback => Ok(connection),
    }
}

async fn client_handshake(
    shared: &Shared,
    peer: &Peer,
    connection: &Connection,
    kind: LinkKind,
) -> Result<Established, HandshakeError> {
    if authenticated_node(shared, connection)? != peer.node {
        return Err(CloseCode::IdentityMismatch.into());
    }
    let claim = claim(shared, peer, kind)?;
    let (mut send, mut recv) = connection.open_bi().await?;
    let hello = shared.hello(kind, None);
    send.write_all(&hello.encode()).await.map_err(|_| HandshakeError::Stream)?;
    send.finish().map_err(|_| HandshakeError::Stream)?;
    let server_hello = read_hello(connection, &mut recv).await?;
    validate_hello(shared, &server_hello, peer.node)?;
    if server_hello.kind != kind {
        return Err(CloseCode::BadHandshake.into());
    }
    let info = PeerInfo::negotiate(&shared.capabilities.read(), server_hello.capabilities)?;
    peer.admit(&info.capabilities)?;
    // Open the tripwire (the TCP connection for crash detection) before the QUIC streams. It then
    // already exists when either node reports that the peer is connected.
    let tripwire = match server_hello.tripwire {
        Some((port, token)) => {
            let address = (connection.remote_address().ip().to_canonical(), port).into();
            let tripwire = tripwire::dial(address, shared.local_addr, &token, &shared.shutdown);
            let connected = timeout(TRIPWIRE_TIMEOUT + connection.rtt() * 2, tripwire).await;
            Some(TripwireSource::Dial(address, token, connected.ok().and_then(Result::ok)))
        }
        None => None,
    };
    let mut streams = Vec::with_capacity(lane_count(kind));
    for index in 0..lane_count(kind) {
        let (mut send, recv) = connection.open_bi().await?;
        let preface = [LANE_VERSION, index as u8];
        send.write_all(&preface).await.map_err(|_| HandshakeError::Stream)?;
        streams.push((send, recv));
    }
    Ok(Established {
        connection: connection.clone(),
        kind,
        streams,
        info,
        tripwire_source: tripwire,
        claim,
    })
}

async fn server_handshake(
    shared: &Shared,
    connection: &Connection,
) -> Result<(Arc<Peer>, Established), HandshakeError> {
    let node = authenticated_node(shared, connection)?;
    let (mut send, mut recv) = connection.accept_bi().await?;
    let hello = read_hello(connection, &mut recv).await?;
    validate_hello(shared, &hello, node)?;
    let peer = shared.peer(node).ok_or(CloseCode::NotAPeer)?;
    peer.record_ip(connection.remote_address().ip());
    let info = PeerInfo::negotiate(&shared.capabilities.read(), hello.capabilities)?;
    peer.admit(&info.capabilities)?;
    let claim = claim(shared, &peer, hello.kind)?;
    let tripwire_source = match hello.kind {
        LinkKind::Control => {
            let token = Token::random().map_err(|_| HandshakeError::Randomness)?;
            Some((shared.tripwires.register(token.clone()), token))
        }
        LinkKind::Bulk => None,
    };
    let offer =
        tripwire_source.as_ref().map(|(_, token)| (shared.local_addr.port(), token.clone()));
    let server_hello = shared.hello(hello.kind, offer);
    send.write_all(&server_hello.encode()).await.map_err(|_| HandshakeError::Stream)?;
    send.finish().map_err(|_| HandshakeError::Stream)?;
    let mut streams = Vec::with_capacity(lane_count(hello.kind));
    for index in 0..lane_count(hello.kind) {
        let (send, mut recv) = connection.accept_bi().await?;
        let mut preface = [0; 2];
        recv.read_exact(&mut preface).await.map_err(|_| HandshakeError::Stream)?;
        if preface != [LANE_VERSION, index as u8] {
            return Err(CloseCode::BadHandshake.into());
        }
        streams.push((send, recv));
    }
    let tripwire_source =
        tripwire_source.map(|(registration, _)| TripwireSource::Accept(registration));
    let established = Established {
        connection: connection.clone(),
        kind: hello.kind,
        streams,
        info,
        tripwire_source,
        claim,
    };
    Ok((peer, established))
}

/// Reserves the right to have a connection of this kind, if this node decides for the pair.
fn claim(
    shared: &Shared,
    peer: &Peer,
    kind: LinkKind,
) -> Result<Option<OwnedSemaphorePermit>, HandshakeError> {
    (shared.node < peer.node).then(|| peer.claim(kind).ok_or(HandshakeError::Redundant)).transpose()
}

/// Returns the node id in the peer's certificate. rustls has already verified the chain.
pub(super) fn authenticated_node(
    shared: &Shared,
    connection: &Connection,
) -> Result<NodeId, HandshakeError> {
    let identity = connection.peer_identity().ok_or(CloseCode::IdentityMismatch)?;
    let chain = identity
        .downcast::<Vec<CertificateDer<'static>>>()
        .map_err(|_| CloseCode::IdentityMismatch)?;
    let certificate = chain.first().ok_or(CloseCode::IdentityMismatch)?;
    let node = node_id_from_certificate(certificate, shared.cluster_id)
        .map_err(|_| CloseCode::IdentityMismatch)?;
    Ok(node)
}

/// Checks the cluster id and node id of a handshake frame.
fn validate_hello(shared: &Shared, hello: &Hello, node: NodeId) -> Result<(), CloseCode> {
    if hello.cluster_id != shared.cluster_id {
        return Err(CloseCode::ClusterMismatch);
    }
    if hello.node != node {
        return Err(CloseCode::IdentityMismatch);
    }
    Ok(())
}

async fn read_hello(
    connection: &Connection,
    stream: &mut RecvStream,
) -> Result<Hello, HandshakeError> {
    let mut prefix = [0; PREFIX_BYTES];
    read_exact(connection, stream, &mut prefix).await?;
    let mut body = vec![0; Hello::body_bytes(prefix)?];
    read_exact(connection, stream, &mut body).await?;
    Ok(Hello::decode(&body)?)
}

async fn read_exact(
    connection: &Connection,
    stream: &mut RecvStream,
    bytes: &mut [u8],
) -> Result<(), HandshakeError> {
    stream.read_exact(bytes).await.map_err(|_| match connection.close_reason() {
        // If the read failed because the connection was closed, report the reason for the close
        // instead of a general stream error.
        Some(reason) => HandshakeError::Connection(reason),
        None => HandshakeError::Stream,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn dial_uses_the_ip_family_in_which_both_nodes_listen() {
        let (v6, v4, mapped) = ("[fd00::1]:7", "10.0.0.1:7", "[::ffff:10.0.0.1]:7");
        for (local, resolved, responding, expected) in [
            ("[::]:7", vec![v6, v4], vec![v6, mapped], Ok(v6)),
            ("[::]:7", vec![v6, "[fd00::2]:7", v4], vec![mapped], Ok(mapped)),
            ("[::]:7", vec![v4, v6], vec![v6], Ok(v6)),
            ("0.0.0.0:7", vec![v6, v4], vec![v6, v4], Ok(v4)),
            ("[fd00::9]:7", vec![v4, v6], vec![v6, mapped], Ok(v6)),
            ("0.0.0.0:7", vec![v6], vec![v6], Err(HandshakeError::NoAddress)),
        ] {
            let responding = &responding;
            let connect = |address: SocketAddr| async move {
                match responding.iter().find(|it| **it == address.to_string()) {
                    Some(address) => Ok(*address),
                    None => std::future::pending().await,
                }
            };
            let addresses = resolved.iter().map(|address| address.parse().unwrap());
            let result = connect_either_family(local.parse().unwrap(), addresses, connect);
            let result = with_deadline(Instant::now() + HANDSHAKE_TIMEOUT, result).await;
            assert_eq!(format!("{result:?}"), format!("{expected:?}"), "{local} to {resolved:?}");
        }
    }
}
