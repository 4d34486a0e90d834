//! Guest calls: single requests between nodes that need not be peers.
//!
//! A guest call has its own QUIC connection, which the ALPN name distinguishes from a peer
//! connection. Both sides authenticate as for a peer connection, except that the caller accepts any
//! node of the cluster. The caller writes the request to one stream, reads the response from the
//! same stream, and closes the connection.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use quinn::{Connection, ConnectionError, crypto::rustls::HandshakeData};
use tokio::time::{Duration, Instant, timeout, timeout_at};

use super::{
    CloseCode, HANDSHAKE_TIMEOUT, Shared,
    handshake::{self, HandshakeError},
    tls::GUEST_ALPN,
};
use crate::{
    close_code::is_handshake_rejection,
    identity::node_dns_name,
    network::{GuestCallError, MAX_GUEST_BYTES, NodeId},
};

/// Maximum number of guest calls that a node serves at the same time. Further calls are closed, and
/// their callers retry. A call normally takes milliseconds, so 32 serve hundreds of new nodes.
pub(super) const MAX_CONCURRENT_CALLS: usize = 32;

/// Maximum time for serving a guest call. The handler may need to query all members and then commit
/// a Raft entry.
const SERVE_TIMEOUT: Duration = Duration::from_secs(8);

/// Returns `true` if the caller opened the connection for a guest call.
pub(super) fn is_guest_call(connection: &Connection) -> bool {
    let data = connection.handshake_data().and_then(|data| data.downcast::<HandshakeData>().ok());
    data.is_some_and(|data| data.protocol.as_deref() == Some(GUEST_ALPN))
}

/// Returns all addresses of `name` that this node's socket can reach, in sorted order.
pub(super) async fn resolve(shared: Arc<Shared>, name: String) -> Vec<String> {
    let addresses = tokio::net::lookup_host(name).await.into_iter().flatten();
    let local = shared.local_addr;
    let is_dual_stack = local.is_ipv6() && local.ip().is_unspecified();
    let usable = addresses.filter(|it| is_dual_stack || it.is_ipv4() == local.is_ipv4());
    BTreeSet::from_iter(usable).iter().map(ToString::to_string).collect()
}

/// Sends `request` to the node at `address`, and returns that node's id and response.
pub(super) async fn call(
    shared: Arc<Shared>,
    address: String,
    request: Bytes,
    deadline: Instant,
) -> Result<(NodeId, Bytes), GuestCallError> {
    let connect = async {
        let addresses = tokio::net::lookup_host(address).await.map_err(HandshakeError::Resolve)?;
        let shared = &shared;
        handshake::connect_either_family(shared.local_addr, addresses, |address| async move {
            // The verifier ignores this name, and checks the name in the certificate instead.
            let name = node_dns_name(NodeId(0), shared.cluster_id);
            let client = shared.guest_config.read().clone();
            Ok(shared.endpoint.connect_with(client, address, &name)?.await?)
        })
        .await
    };
    let connect_deadline = deadline.min(Instant::now() + HANDSHAKE_TIMEOUT);
    let connection = match timeout_at(connect_deadline, connect).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(HandshakeError::Connection(error))) => return Err(classify(&error)),
        _ => return Err(GuestCallError::NoResponse),
    };
    let exchange = async {
        let node = handshake::authenticated_node(&shared, &connection).ok()?;
        let (mut send, mut recv) = connection.open_bi().await.ok()?;
        send.write_all(&request).await.ok()?;
        send.finish().ok()?;
        Some((node, Bytes::from(recv.read_to_end(MAX_GUEST_BYTES).await.ok()?)))
    };
    let response = timeout_at(deadline, exchange).await.ok().flatten();
    let error = connection.close_reason().as_ref().map_or(GuestCallError::NoResponse, classify);
    CloseCode::Shutdown.close(&connection);
    response.ok_or(error)
}

fn classify(error: &ConnectionError) -> GuestCallError {
    match is_handshake_rejection(error) && !CloseCode::Shutdown.matches(error) {
        true => GuestCallError::Rejected(error.to_string().into()),
        false => GuestCallError::NoResponse,
    }
}

/// Serves the guest call on `connection`, and closes the connection.
pub(super) async fn serve(shared: &Shared, connection: Connection) {
    let Ok(from) = handshake::authenticated_node(shared, &connection) else {
        shared.metrics.record_rejected_handshake(CloseCode::ClusterMismatch.reason());
        return CloseCode::ClusterMismatch.close(&connection);
    };
    let exchange = async {
        let _permit = shared.guest_permits.try_acquire().ok()?;
        let handler = shared.handler.borrow().clone()?;
        let (mut send, mut recv) = connection.accept_bi().await.ok()?;
        let request = recv.read_to_end(MAX_GUEST_BYTES).await.ok()?;
        let response = handler.guest_call(from, request.into()).await?;
        send.write_all(&response).await.ok()?;
        send.finish().ok()?;
        // Closing the connection first would discard the part of the response that is in flight.
        Some(connection.closed().await)
    };
    // If the exchange fails, the caller sees the closed connection and retries.
    let _ = timeout(SERVE_TIMEOUT, exchange).await;
    CloseCode::Shutdown.close(&connection);
}
