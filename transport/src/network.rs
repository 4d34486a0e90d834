//! The [`Network`] and [`Handler`] traits, and the types that they use.

use std::{fmt, future::Future, pin::Pin, sync::Arc};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::protocol::PeerInfo;

/// Maximum payload of a request, response or notification, in bytes.
///
/// 4 MiB easily holds a full Raft append batch or a snapshot chunk. It also bounds how much memory
/// a peer can make a node allocate.
pub const MAX_FRAME_BYTES: usize = 4 * 1024 * 1024;

/// A boxed future that can move between threads.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A node's id. The operator assigns it, the cluster CA certifies it, and it is never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeId(pub u16);

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.0)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Number of lanes that [`Lane::Shared`] keys are spread over.
///
/// With 8 lanes, one Raft group's large append does not block the others, and a lane's writer can
/// still batch several frames per packet.
pub const SHARED_LANES: u32 = 8;

/// The lane that carries a payload to a peer. Payloads on one lane stay in order, and lanes do not
/// block each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Lane {
    /// Lane 0 of the control connection, for votes, heartbeats and leadership transfers.
    Urgent,
    /// A shared lane of the control connection, selected by a key such as the Raft group. The
    /// receiver sees only `key % SHARED_LANES`.
    Shared(u32),
    /// The separate connection for snapshots and blobs, which never delays the control connection.
    /// It emits no [`PeerEvent`], and it may connect later or fail independently.
    Bulk,
}

impl Lane {
    /// Total number of lanes: one urgent, the shared lanes and one bulk.
    pub(crate) const COUNT: u8 = SHARED_LANES as u8 + 2;

    /// Returns the lane's number. The urgent lane is 0, the shared lanes follow, and bulk is last.
    pub(crate) fn number(self) -> u8 {
        match self {
            Self::Urgent => 0,
            Self::Shared(key) => 1 + (key % SHARED_LANES) as u8,
            Self::Bulk => Self::COUNT - 1,
        }
    }

    /// Returns the lane with the given number, which must be below [`Self::COUNT`].
    pub(crate) fn from_number(number: u8) -> Self {
        match number {
            0 => Self::Urgent,
            shared if shared < Self::COUNT - 1 => Self::Shared(u32::from(shared) - 1),
            _ => Self::Bulk,
        }
    }
}

/// The reason that a call to a peer got no response.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The peer is unknown or not connected. The request was not sent, so it is safe to retry
    /// elsewhere.
    #[error("node {0} is not connected")]
    NotConnected(NodeId),
    /// The lane's queue is full, or the peer is at its limit of concurrent calls. The request was
    /// not processed. Retry after a backoff.
    #[error("the lane to node {0} is full")]
    Overloaded(NodeId),
    /// The payload exceeds [`MAX_FRAME_BYTES`] and was not sent.
    #[error("payload of {bytes} bytes exceeds the limit of {MAX_FRAME_BYTES}")]
    TooLarge {
        /// Size of the rejected payload, in bytes.
        bytes: usize,
    },
    /// The connection was lost or the peer's handler failed. The peer may have processed the
    /// request.
    #[error("lost the connection to node {0} while waiting for a response")]
    ConnectionLost(NodeId),
    /// The deadline passed. The peer may have processed the request.
    #[error("node {0} did not respond before the deadline")]
    DeadlineExceeded(NodeId),
    /// The peer rejected the request without processing it, for example because of an unknown
    /// version or a shutdown.
    #[error("node {0} rejected the request")]
    Rejected(NodeId),
}

impl CallError {
    /// Returns `true` if the peer definitely did not process the request.
    pub fn is_unprocessed(&self) -> bool {
        matches!(
            self,
            Self::NotConnected(_) | Self::Overloaded(_) | Self::TooLarge { .. } | Self::Rejected(_)
        )
    }
}

/// The reason that a notification was not sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotifyError {
    /// The peer is unknown or not connected.
    #[error("node {0} is not connected")]
    NotConnected(NodeId),
    /// The lane's queue is full.
    #[error("the lane to node {0} is full")]
    Overloaded(NodeId),
    /// The payload exceeds [`MAX_FRAME_BYTES`].
    #[error("the payload is too large")]
    TooLarge,
}

/// A change in a peer's connection state.
///
/// For each peer, `Connected` and `Disconnected` alternate. No events are emitted after
/// [`Network::shutdown`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerEvent {
    /// The control connection to the peer is established.
    Connected(NodeId),
    /// The control connection closed. Calls in flight failed with [`CallError::ConnectionLost`].
    Disconnected(NodeId),
    /// The peer's process exited, and its kernel closed the tripwire. This arrives within
    /// milliseconds of a `kill -9`, long before QUIC times out.
    TripwireBroken(NodeId),
}

/// Handles calls, notifications and events from peers. The methods run on the network's tasks and
/// must return quickly.
pub trait Handler: Send + Sync + 'static {
    /// Handles a call from the TLS-authenticated peer `from`. Returning `None` fails the call with
    /// [`CallError::Rejected`].
    ///
    /// A peer's calls on one lane are first polled in the order of its calls and notifications, but
    /// may complete in any order. The future is dropped at the deadline.
    fn call(
        self: Arc<Self>,
        from: NodeId,
        lane: Lane,
        request: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Option<Bytes>>;

    /// Handles a notification. A peer's notifications on one lane arrive in order.
    fn notify(&self, from: NodeId, lane: Lane, payload: Bytes);

    /// Handles a change in a peer's connection state.
    fn on_peer_event(&self, event: PeerEvent);
}

/// A node's interface for sending calls and notifications to its peers.
pub trait Network: Send + Sync + 'static {
    /// Returns this node's id.
    fn local_id(&self) -> NodeId;

    /// Starts dialing and accepting peers, and passes their traffic to `handler`. Must be called
    /// only once. The handler is dropped at [`Network::shutdown`].
    fn serve(&self, handler: Arc<dyn Handler>);

    /// Sets the peers and their `host:port` addresses. Unlisted peers are disconnected and
    /// rejected. New peers are dialed in the background with exponential backoff.
    fn set_peers(&self, peers: Vec<(NodeId, String)>);

    /// Returns `true` if the control connection to `peer` is established.
    fn is_connected(&self, peer: NodeId) -> bool;

    /// Returns the protocol version and capabilities of `peer`, if it is connected.
    fn peer_info(&self, peer: NodeId) -> Option<PeerInfo>;

    /// Sends a request to `to` and waits for the response until `deadline`.
    ///
    /// The request is queued before this method returns, so one task's requests on a lane stay in
    /// order. Dropping the future abandons the call, but the peer may still process it.
    fn call(
        &self,
        to: NodeId,
        lane: Lane,
        request: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, CallError>>;

    /// Sends a one-way notification. Notifications may be lost, but are never reordered within a
    /// lane.
    fn notify(&self, to: NodeId, lane: Lane, payload: Bytes) -> Result<(), NotifyError>;

    /// Closes all connections. Calls in flight fail with [`CallError::ConnectionLost`].
    fn shutdown(&self) -> BoxFuture<'static, ()>;
}
