//! The [`Network`] and [`Handler`] traits, and the types that they use.

use std::{
    fmt,
    future::{Future, ready},
    pin::Pin,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::protocol::PeerInfo;

/// Maximum payload of a request, response or notification, in bytes.
///
/// 4 MiB easily holds a full Raft append batch or a snapshot chunk. It also bounds how much memory
/// a peer can make a node allocate.
pub const MAX_FRAME_BYTES: usize = 4 * 1024 * 1024;

/// Maximum payload of a guest call or its response, in bytes. See [`Network::call_as_guest`].
///
/// 512 KiB holds the addresses and zones of 1,000 nodes.
pub const MAX_GUEST_BYTES: usize = 512 * 1024;

/// A boxed future that can move between threads.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A node's id. The operator assigns it, and the cluster CA certifies it.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, derive_more::Debug,
)]
#[serde(transparent)]
#[debug("n{}", self.0)]
pub struct NodeId(pub u16);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Number of QUIC streams (lanes) to each peer that carry [`Lane::Shared`] traffic. The sender's
/// key selects one of them.
///
/// With 8 streams, a large append of one Raft group does not block the other groups. Each stream
/// still has enough traffic to send several frames per packet.
pub const SHARED_LANES: u32 = 8;

/// Selects the long-lived stream (lane) that carries a payload to a peer. Payloads on the same lane
/// arrive in order. A blocked lane does not delay the other lanes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Lane {
    /// The stream for Raft votes, heartbeats and leadership transfers. It is the first stream on
    /// the main (control) connection to the peer.
    Urgent,
    /// One of several general-purpose streams on the main (control) connection to the peer. The
    /// caller supplies a key, such as a Raft group id, and the stream is chosen as
    /// `key % SHARED_LANES`. The receiver sees only that remainder, and not the original key.
    Shared(u32),
    /// A separate connection for large transfers such as snapshots and files, so that they never
    /// delay the main (control) connection.
    ///
    /// This connection emits no [`PeerEvent`]. It may be established later than the control
    /// connection, and may fail independently.
    Bulk,
}

impl Lane {
    /// Number of distinct lanes (streams to a peer): one for `Urgent`, `SHARED_LANES` for `Shared`
    /// and one for `Bulk`.
    pub(crate) const COUNT: u8 = SHARED_LANES as u8 + 2;

    /// Returns a number that identifies this lane (stream to a peer). `Urgent` is 0, the `Shared`
    /// lanes start at 1, and `Bulk` has the highest number.
    pub(crate) fn number(self) -> u8 {
        match self {
            Self::Urgent => 0,
            Self::Shared(key) => 1 + (key % SHARED_LANES) as u8,
            Self::Bulk => Self::COUNT - 1,
        }
    }

    /// Converts a number that `Lane::number` returned back into a `Lane`. The number must be below
    /// [`Self::COUNT`].
    pub(crate) fn from_number(number: u8) -> Self {
        match number {
            0 => Self::Urgent,
            shared if shared < Self::COUNT - 1 => Self::Shared(u32::from(shared) - 1),
            _ => Self::Bulk,
        }
    }
}

/// The measured round-trip time of the connection to a peer, as defined in RFC 9002, section 5.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RoundTripTime {
    /// The moving average. It includes queuing and the delays of busy nodes, so it suits timeouts.
    pub smoothed: Duration,
    /// The lowest sample since the connection was opened. It reflects only the distance.
    pub minimum: Duration,
}

/// The reason that a call to a peer got no response.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The peer is unknown or not connected. The request was not sent, so it is safe to retry
    /// elsewhere.
    #[error("node {0} is not connected")]
    NotConnected(NodeId),
    /// The send queue to the peer is full, or the peer is at its limit of concurrent calls. The
    /// request was not processed. Retry after a backoff.
    #[error(
        "the request was not processed, because node {0} is overloaded or the send queue to \
         that node is full"
    )]
    Overloaded(NodeId),
    /// The payload exceeds [`MAX_FRAME_BYTES`] and was not sent.
    #[error("the request payload of {bytes} bytes exceeds the limit of {MAX_FRAME_BYTES} bytes")]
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
    /// The peer rejected the request without processing it. For example, the peer does not know the
    /// request's version or is shutting down.
    #[error("node {0} rejected the request")]
    Rejected(NodeId),
}

impl CallError {
    /// Returns `true` if this error guarantees that the peer did not process the request.
    pub fn is_unprocessed(&self) -> bool {
        matches!(
            self,
            Self::NotConnected(_) | Self::Overloaded(_) | Self::TooLarge { .. } | Self::Rejected(_)
        )
    }
}

/// The peer's reply to a call.
#[derive(Debug)]
pub(crate) enum Reply {
    Response(Bytes),
    Declined,
    Busy,
    Failed,
}

/// The reason that [`Network::call_as_guest`] got no response. The node may have processed the
/// request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GuestCallError {
    /// The node is down, overloaded or unreachable, or it declined the request.
    #[error("no response")]
    NoResponse,
    /// The TLS handshake failed, because the two nodes have different CAs or cluster ids, or
    /// because the node runs a release that does not accept guest calls.
    #[error("the TLS handshake failed: {0}")]
    Rejected(Arc<str>),
}

/// The reason that a notification was not sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotifyError {
    /// The peer is unknown or not connected.
    #[error("node {0} is not connected")]
    NotConnected(NodeId),
    /// The queue of frames that wait to be sent to the peer on this stream is full.
    #[error("the send queue to node {0} is full")]
    Overloaded(NodeId),
    /// The payload exceeds [`MAX_FRAME_BYTES`].
    #[error("the notification's payload is too large to send to a peer")]
    TooLarge,
}

/// A change in a peer's connection state.
///
/// For each peer, `Connected` and `Disconnected` alternate. No events are emitted after
/// [`Network::shutdown`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerEvent {
    /// The main (control) connection to the peer is established.
    Connected(NodeId),
    /// The main (control) connection to the peer closed. Calls that were waiting for a response
    /// failed with [`CallError::ConnectionLost`].
    Disconnected(NodeId),
    /// The peer's process exited. Its kernel closed the tripwire, an idle TCP connection that
    /// exists only to detect this. The event arrives within milliseconds of a `kill -9`, long
    /// before QUIC times out.
    TripwireBroken(NodeId),
}

/// Handles calls, notifications and events from peers. The methods run on the network's tasks and
/// must return quickly.
pub trait Handler: Send + Sync + 'static {
    /// Handles a request from the peer `from`, which TLS has authenticated. Returning `None` fails
    /// the call with [`CallError::Rejected`].
    ///
    /// Calls and notifications that a peer sends on the same lane (stream) are started in the order
    /// they were sent. Calls may complete in any order. The returned future is dropped at
    /// `deadline`.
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

    /// Handles a request from [`Network::call_as_guest`]. TLS has authenticated `from`, but it may
    /// not be a peer, and another process may be connected under the same id. The default declines
    /// the request.
    fn guest_call(
        self: Arc<Self>,
        _from: NodeId,
        _request: Bytes,
    ) -> BoxFuture<'static, Option<Bytes>> {
        Box::pin(ready(None))
    }
}

/// The interface through which a node sends requests and one-way notifications to the other nodes
/// of the cluster.
pub trait Network: Send + Sync + 'static {
    /// Returns this node's id.
    fn local_id(&self) -> NodeId;

    /// Starts dialing and accepting peers, and passes their traffic to `handler`. Must be called
    /// only once. The handler is dropped at [`Network::shutdown`].
    fn serve(&self, handler: Arc<dyn Handler>);

    /// Sets the peers and their `host:port` addresses. Unlisted peers are disconnected and
    /// rejected. New peers are dialed in the background with exponential backoff.
    ///
    /// Addresses are only hints, because a certificate identifies each peer. A peer may be listed
    /// with several addresses, and it may connect to this node from any address.
    fn set_peers(&self, peers: Vec<(NodeId, String)>);

    /// Sets this node's recovery generation, and removes all peers. Only nodes with the same
    /// generation connect. Guest calls are not affected.
    fn set_generation(&self, generation: u32);

    /// Returns `true` if the control connection to `peer` is established.
    fn is_connected(&self, peer: NodeId) -> bool;

    /// Returns the protocol version and capabilities of `peer`, if it is connected.
    fn peer_info(&self, peer: NodeId) -> Option<PeerInfo>;

    /// Returns the round-trip time to `peer`, if it is connected.
    fn round_trip_time(&self, peer: NodeId) -> Option<RoundTripTime>;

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

    /// Sends a one-way notification to the node `to`. Notifications may be lost, but those sent on
    /// the same lane (stream) are never reordered.
    fn notify(&self, to: NodeId, lane: Lane, payload: Bytes) -> Result<(), NotifyError>;

    /// Returns the address of every node that the `host:port` name `name` stands for. The list is
    /// empty if the name does not exist. The default knows no names.
    fn resolve(&self, _name: &str) -> BoxFuture<'static, Vec<String>> {
        Box::pin(ready(Vec::new()))
    }

    /// Sends one request over a temporary connection to whichever node of the cluster listens at
    /// `address`. Returns that node's id and its response.
    ///
    /// The two nodes need not be peers, and the call never affects their peer connections. A node
    /// uses guest calls to ask for admission to the cluster. The default reaches no node.
    fn call_as_guest(
        &self,
        _address: &str,
        _request: Bytes,
        _deadline: Instant,
    ) -> BoxFuture<'static, Result<(NodeId, Bytes), GuestCallError>> {
        Box::pin(ready(Err(GuestCallError::NoResponse)))
    }

    /// Closes all connections. Calls in flight fail with [`CallError::ConnectionLost`].
    fn shutdown(&self) -> BoxFuture<'static, ()>;
}
