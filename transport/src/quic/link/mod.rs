//! An established QUIC connection to a peer (a link), with its streams, its calls that wait for a
//! response, and its I/O tasks.
//!
//! The task that manages the peer's connections owns the link, and shares it with code that sends
//! to the peer.

mod pending_calls;
pub(crate) mod reader;
mod writer;

use std::{net::SocketAddr, sync::Arc};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use heliograph_tasks::report_failure;
use quinn::{Connection, RecvStream, SendStream};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

use super::{CloseCode, QuicLimits, hello::LinkKind};
use crate::{
    frame::{FrameHeader, FrameKind},
    metrics::Metrics,
    network::{
        BoxFuture, CallError, Lane, NodeId, NotifyError, Reply, RoundTripTime, SHARED_LANES,
    },
    protocol::PeerInfo,
    transfer_window::MAX_TRANSFER_WINDOW_BYTES,
    tripwire::{Token, TokenRegistration, Tripwire},
};
use pending_calls::PendingCalls;
use reader::InboundContext;
use writer::{LaneQueue, PushError};

/// Number of lanes (long-lived QUIC streams) on the main connection to a peer: one for
/// `Lane::Urgent`, plus those for `Lane::Shared`.
const CONTROL_LANES: usize = 1 + SHARED_LANES as usize;

/// Number of lanes (long-lived QUIC streams) on the connection for large transfers. One carries
/// requests and the other carries responses, so that responses do not wait behind megabytes of
/// requests.
const BULK_LANES: usize = 2;

/// Returns the number of lanes (long-lived QUIC streams) on a connection of the given kind.
pub(super) fn lane_count(kind: LinkKind) -> usize {
    match kind {
        LinkKind::Control => CONTROL_LANES,
        LinkKind::Bulk => BULK_LANES,
    }
}

/// Returns which of the two connections to a peer carries `lane`, and the index of the lane's QUIC
/// stream in that connection.
pub(super) fn locate_lane(lane: Lane) -> (LinkKind, usize) {
    match lane {
        Lane::Bulk => (LinkKind::Bulk, 0),
        control => (LinkKind::Control, usize::from(control.number())),
    }
}

/// Returns the `Lane` that the QUIC stream with this `index` carries on a connection of the given
/// kind.
pub(super) fn lane_at(kind: LinkKind, index: usize) -> Lane {
    match kind {
        LinkKind::Control => Lane::from_number(index as u8),
        LinkKind::Bulk => Lane::Bulk,
    }
}

/// Returns the index of the QUIC stream that carries the responses to requests received on stream
/// `index`.
fn reply_lane_index(kind: LinkKind, index: usize) -> usize {
    match kind {
        LinkKind::Control => index,
        LinkKind::Bulk => 1,
    }
}

/// A connection to a peer that has completed the handshake. The peer is authenticated, and all QUIC
/// streams are open.
pub(super) struct Established {
    pub(super) connection: Connection,
    pub(super) kind: LinkKind,
    pub(super) streams: Vec<(SendStream, RecvStream)>,
    pub(super) info: PeerInfo,
    /// How to obtain the tripwire (the TCP connection for crash detection). `None` for the bulk
    /// connection, which has no tripwire.
    pub(super) tripwire_source: Option<TripwireSource>,
    /// The result of `Peer::claim` on the node with the lower id. Held until the connection closes.
    pub(super) claim: Option<tokio::sync::OwnedSemaphorePermit>,
}

/// Determines which of the two nodes opens the tripwire (the TCP connection for crash detection).
pub(super) enum TripwireSource {
    /// The peer opens the TCP connection, and this node waits for it.
    Accept(TokenRegistration),
    /// This node opens the TCP connection to the given address and authenticates with the token.
    /// The last field holds the connection if it was already opened during the QUIC handshake.
    Dial(SocketAddr, Token, Option<Tripwire>),
}

/// An established QUIC connection to a peer.
pub(super) struct Link {
    /// Unique id of this connection, which distinguishes it from earlier and later connections to
    /// the same peer.
    pub(super) id: u64,
    pub(super) peer: NodeId,
    pub(super) kind: LinkKind,
    /// Canceled when the connection closes.
    pub(super) closed: CancellationToken,
    /// The peer's negotiated protocol version and capabilities.
    pub(super) info: PeerInfo,
    pub(super) connection: Connection,
    lanes: Vec<LaneQueue>,
    pub(super) pending: PendingCalls,
    metrics: Arc<Metrics>,
}

impl Link {
    pub(super) fn new(
        id: u64,
        peer: NodeId,
        kind: LinkKind,
        connection: Connection,
        info: PeerInfo,
        limits: &QuicLimits,
        metrics: Arc<Metrics>,
    ) -> Self {
        // A transfer can queue its whole window at once, which must leave room for other calls.
        let max_bytes = match kind {
            LinkKind::Control => limits.max_lane_bytes,
            LinkKind::Bulk => limits.max_lane_bytes + MAX_TRANSFER_WINDOW_BYTES,
        };
        let queue = |lane| LaneQueue::new(lane, limits.max_lane_frames, max_bytes, metrics.clone());
        let lanes = (0..lane_count(kind)).map(|index| queue(lane_at(kind, index))).collect();
        Self {
            id,
            peer,
            kind,
            closed: CancellationToken::new(),
            info,
            connection,
            lanes,
            pending: PendingCalls::default(),
            metrics,
        }
    }

    /// Closes the connection. Calls in flight fail with `ConnectionLost`.
    pub(super) fn close(&self, code: CloseCode) {
        code.close(&self.connection);
        for lane in &self.lanes {
            lane.close();
        }
        self.pending.close();
        self.closed.cancel();
    }

    pub(super) fn round_trip_time(&self) -> RoundTripTime {
        RoundTripTime { smoothed: self.connection.rtt(), minimum: self.connection.min_rtt() }
    }

    /// Returns the send queues of this connection's lanes (QUIC streams), ordered by stream index.
    pub(super) fn lanes(&self) -> &[LaneQueue] {
        &self.lanes
    }

    /// Returns the send queue for the responses to requests that were received on the QUIC stream
    /// with this `index`.
    pub(super) fn reply_lane(&self, index: usize) -> &LaneQueue {
        &self.lanes[reply_lane_index(self.kind, index)]
    }

    /// Queues a one-way notification for the peer on the QUIC stream with this `index`.
    pub(super) fn notify(&self, index: usize, payload: Bytes) -> Result<(), NotifyError> {
        let header = FrameHeader { kind: FrameKind::Notification, id: 0, deadline_ms: 0 };
        self.lanes[index].push(header, payload).map_err(|error| match error {
            PushError::Full(_) => NotifyError::Overloaded(self.peer),
            PushError::Closed => NotifyError::NotConnected(self.peer),
        })
    }

    /// Queues a request for the peer on the QUIC stream with this `index`, and returns a future for
    /// the response.
    pub(super) fn call(
        self: Arc<Self>,
        index: usize,
        request: Bytes,
        now: Instant,
        deadline: Instant,
    ) -> Result<BoxFuture<'static, Result<Bytes, CallError>>, CallError> {
        let peer = self.peer;
        let (id, reply) = self.pending.register().ok_or(CallError::NotConnected(peer))?;
        let guard = PendingCallGuard { link: self, id };
        let deadline_ms = deadline_ms(deadline.saturating_duration_since(now));
        let header = FrameHeader { kind: FrameKind::Request, id, deadline_ms };
        guard.link.lanes[index].push(header, request).map_err(|error| match error {
            PushError::Full(_) => CallError::Overloaded(peer),
            PushError::Closed => CallError::NotConnected(peer),
        })?;
        Ok(Box::pin(async move {
            let result = match timeout_at(deadline, reply).await {
                Err(_) => Err(CallError::DeadlineExceeded(peer)),
                Ok(Err(_) | Ok(Reply::Failed)) => Err(CallError::ConnectionLost(peer)),
                Ok(Ok(Reply::Response(response))) => Ok(response),
                Ok(Ok(Reply::Declined)) => Err(CallError::Rejected(peer)),
                Ok(Ok(Reply::Busy)) => Err(CallError::Overloaded(peer)),
            };
            let link = &guard.link;
            let lane = link.lanes[index].lane();
            link.metrics.record_call(lane, now.elapsed().as_secs_f64(), &result);
            result
        }))
    }

    /// Runs the tasks that read and write this connection's streams, until the connection closes.
    /// All of these tasks have finished when this function returns.
    pub(super) async fn run(
        self: &Arc<Self>,
        streams: Vec<(SendStream, RecvStream)>,
        service: InboundContext,
    ) {
        let mut tasks = JoinSet::new();
        let service = Arc::new(service);
        let mut send_streams = Vec::with_capacity(streams.len());
        for (index, (send, recv)) in streams.into_iter().enumerate() {
            send_streams.push(send);
            let (link, service) = (Arc::clone(self), Arc::clone(&service));
            tasks.spawn(async move { reader::read_loop(&link, index, recv, &service).await });
        }
        tasks.spawn(Arc::clone(self).write_lanes(send_streams));
        let link = Arc::clone(self);
        tasks.spawn(async move {
            // The handshake has already opened all streams that the protocol allows, so any further
            // stream is a protocol violation.
            match link.connection.accept_bi().await {
                Ok(_) => Some(CloseCode::TooManyStreams),
                Err(_) => None,
            }
        });
        let code = match tasks.join_next().await {
            Some(Ok(code)) => code,
            // A task that reads or writes the connection's streams panicked, so the connection must
            // close.
            Some(Err(_)) | None => {
                report_failure("peer-stream", "panicked");
                Some(CloseCode::Internal)
            }
        };
        if let Some(code) = code {
            if code.is_violation() {
                self.metrics.violations.increment(1);
            }
            tracing::warn!(
                peer = self.peer.0,
                connection = self.kind.name(),
                reason = code.reason(),
                "closing peer connection after an error"
            );
            code.close(&self.connection);
        }
        self.close(CloseCode::Internal);
        while tasks.join_next().await.is_some() {}
        let reason = self.connection.close_reason();
        tracing::info!(
            peer = self.peer.0,
            connection = self.kind.name(),
            reason = reason.map(tracing::field::display),
            "peer connection closed"
        );
    }

    /// Writes the queued frames to all QUIC streams of this connection, until writing to one of the
    /// streams stops.
    async fn write_lanes(self: Arc<Self>, streams: Vec<SendStream>) -> Option<CloseCode> {
        let lanes = self.lanes.iter().zip(streams);
        let mut writers: FuturesUnordered<_> =
            lanes.map(|(lane, stream)| writer::write_loop(lane, stream)).collect();
        writers.next().await.flatten()
    }
}

/// Converts a duration to milliseconds, rounding up so that a short deadline does not become zero.
fn deadline_ms(remaining: std::time::Duration) -> u32 {
    u32::try_from(remaining.as_micros().div_ceil(1_000)).unwrap_or(u32::MAX)
}

/// Removes the pending call when the caller's future is dropped.
struct PendingCallGuard {
    link: Arc<Link>,
    id: u64,
}

impl Drop for PendingCallGuard {
    fn drop(&mut self) {
        self.link.pending.cancel(self.id);
    }
}
