//! The receiving side of a lane (a long-lived QUIC stream between two nodes).
//!
//! Decodes frames, passes requests and notifications to the node's handler, and delivers replies to
//! the waiting callers. If the handler panics, only the frame that caused the panic is affected.

use std::{
    any::Any,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{Arc, Weak},
    task::Poll,
};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::CatchUnwind};
use heliograph_tasks::Supervisor;
use quinn::RecvStream;
use tokio::{
    sync::Semaphore,
    time::{Duration, Instant, timeout_at},
};

use super::Link;
use crate::{
    close_code::CloseCode,
    frame::{
        Frame, FrameDecoder, FrameHeader, FrameKind, REJECT_BUSY, REJECT_DECLINED, REJECT_FAILED,
    },
    metrics::Metrics,
    network::{BoxFuture, Handler, Reply},
};

/// Maximum number of data chunks to take from a QUIC stream in one read. The value is 32 because
/// about that many packets arrive in one batch from the socket.
const READ_BATCH_CHUNKS: usize = 32;

/// A handler's response future, with panics caught.
type ResponseFuture = CatchUnwind<AssertUnwindSafe<BoxFuture<'static, Option<Bytes>>>>;

/// The handler and the concurrency limit that are used to serve requests from one peer.
pub(crate) struct InboundContext {
    pub(crate) handler: Arc<dyn Handler>,
    /// Limits the concurrent calls served for this peer across all of its connections.
    pub(crate) call_permits: Arc<Semaphore>,
    /// Owns the calls that do not complete immediately.
    pub(crate) tasks: Supervisor,
}

/// Reads and dispatches frames from the QUIC stream with this `index` until the connection closes.
/// Returns a close code if the peer violated the protocol.
pub(crate) async fn read_loop(
    link: &Arc<Link>,
    index: usize,
    mut stream: RecvStream,
    context: &InboundContext,
) -> Option<CloseCode> {
    let lane = link.lanes()[index].lane();
    let mut decoder = FrameDecoder::default();
    let mut chunks: [Bytes; READ_BATCH_CHUNKS] = std::array::from_fn(|_| Bytes::new());
    loop {
        let filled = match stream.read_chunks(&mut chunks).await {
            Ok(Some(filled)) => filled,
            Err(quinn::ReadError::ConnectionLost(_)) => return None,
            Ok(None) | Err(_) => return Some(CloseCode::LaneClosed),
        };
        for chunk in &mut chunks[..filled] {
            let mut chunk = std::mem::take(chunk);
            link.metrics.received_bytes(lane).increment(chunk.len() as u64);
            loop {
                match decoder.decode(&mut chunk) {
                    Ok(Some(frame)) => dispatch_frame(link, index, frame, context).await,
                    Ok(None) => break,
                    Err(code) => return Some(code),
                }
            }
        }
    }
}

async fn dispatch_frame(link: &Arc<Link>, index: usize, frame: Frame, context: &InboundContext) {
    match frame.header.kind {
        FrameKind::Notification => {
            let lane = link.lanes()[index].lane();
            let notify = || context.handler.notify(link.peer, lane, frame.payload);
            if catch_unwind(AssertUnwindSafe(notify)).is_err() {
                record_panic(&link.metrics);
            }
        }
        FrameKind::Response => {
            link.pending.complete(frame.header.id, Reply::Response(frame.payload))
        }
        FrameKind::Rejection => {
            let reply = match frame.payload.first() {
                Some(&REJECT_DECLINED) => Reply::Declined,
                Some(&REJECT_BUSY) => Reply::Busy,
                // A newer release may send a rejection reason that this release does not know.
                // Treat it as a failure in which the peer may have processed the request.
                _ => Reply::Failed,
            };
            link.pending.complete(frame.header.id, reply);
        }
        FrameKind::Request => serve_call(link, index, frame, context).await,
    }
}

/// Serves a request from the peer. The handler first runs on the task that reads the stream, so
/// that requests on the same stream start in order. If the handler does not complete immediately,
/// it is moved to a task of its own.
async fn serve_call(link: &Arc<Link>, index: usize, frame: Frame, context: &InboundContext) {
    let FrameHeader { id, deadline_ms, .. } = frame.header;
    let Ok(permit) = Arc::clone(&context.call_permits).try_acquire_owned() else {
        let (header, payload) = rejection_frame(id, REJECT_BUSY);
        // The peer has too many calls in flight, so send a "busy" rejection. If the send queue is
        // full too, the rejection is dropped and the peer's call times out.
        let _ = link.reply_lane(index).push(header, payload);
        return;
    };
    let deadline = Instant::now() + Duration::from_millis(deadline_ms.into());
    let handler = Arc::clone(&context.handler);
    let lane = link.lanes()[index].lane();
    let call = || handler.call(link.peer, lane, frame.payload, deadline);
    let response = catch_unwind(AssertUnwindSafe(call));
    let response = response.unwrap_or_else(|panic| Box::pin(async { resume_unwind(panic) }));
    let mut response = AssertUnwindSafe(response).catch_unwind();
    let first_poll = futures_util::poll!(&mut response);
    if let Poll::Ready(response) = first_poll {
        let (header, payload) = reply_frame(id, response, &link.metrics);
        match link.reply_lane(index).push(header, payload) {
            Ok(()) | Err(super::writer::PushError::Closed) => {}
            Err(super::writer::PushError::Full(payload)) => {
                let link = Arc::clone(link);
                context.tasks.spawn("peer-reply", async move {
                    send_reply(&link, index, (header, payload), deadline).await;
                    drop(permit);
                });
            }
        }
        return;
    }
    // Keep only a weak reference to the connection. Otherwise a slow handler would keep the socket
    // open after the connection has closed.
    let (link, metrics) = (Arc::downgrade(link), Arc::clone(&link.metrics));
    metrics.served_calls.increment(1.0);
    context.tasks.spawn("peer-call", async move {
        complete_call(&link, index, id, response, deadline).await;
        metrics.served_calls.decrement(1.0);
        drop(permit);
    });
}

async fn complete_call(
    link: &Weak<Link>,
    index: usize,
    id: u64,
    response: ResponseFuture,
    deadline: Instant,
) {
    let Ok(response) = timeout_at(deadline, response).await else { return };
    let Some(link) = link.upgrade() else { return };
    send_reply(&link, index, reply_frame(id, response, &link.metrics), deadline).await;
}

/// Queues the reply to a peer's request as soon as the send queue has space. If too many large
/// replies are already waiting for space, sends a failure frame instead.
async fn send_reply(
    link: &Link,
    index: usize,
    (header, payload): (FrameHeader, Bytes),
    deadline: Instant,
) {
    let lane = link.reply_lane(index);
    if !lane.push_until(header, payload, deadline).await {
        let (header, payload) = rejection_frame(header.id, REJECT_FAILED);
        lane.push_until(header, payload, deadline).await;
    }
}

/// Builds the reply frame for a handler's result. A panic or an oversized response becomes a
/// failure.
fn reply_frame(
    id: u64,
    response: Result<Option<Bytes>, Box<dyn Any + Send>>,
    metrics: &Metrics,
) -> (FrameHeader, Bytes) {
    let Ok(response) = response else {
        record_panic(metrics);
        return rejection_frame(id, REJECT_FAILED);
    };
    match response {
        Some(payload) if payload.len() <= crate::network::MAX_FRAME_BYTES => {
            (FrameHeader { kind: FrameKind::Response, id, deadline_ms: 0 }, payload)
        }
        Some(payload) => {
            tracing::error!(
                bytes = payload.len(),
                "cannot send the response to a peer, because it exceeds the frame size limit"
            );
            rejection_frame(id, REJECT_FAILED)
        }
        None => rejection_frame(id, REJECT_DECLINED),
    }
}

fn record_panic(metrics: &Metrics) {
    metrics.handler_panics.increment(1);
    tracing::error!("peer request handler panicked, this is a bug");
}

fn rejection_frame(id: u64, reason: u8) -> (FrameHeader, Bytes) {
    let payload = Bytes::copy_from_slice(&[reason]);
    (FrameHeader { kind: FrameKind::Rejection, id, deadline_ms: 0 }, payload)
}
