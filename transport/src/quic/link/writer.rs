//! The sending side of a lane (a long-lived QUIC stream between two nodes): a bounded queue of
//! frames, and the loop that writes them.
//!
//! Senders append to the queue and return immediately. The loop passes all queued frames to QUIC in
//! one call, so that the frames share packets and system calls.

use std::{
    mem,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use quinn::SendStream;
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

use crate::{
    close_code::CloseCode,
    frame::{FrameHeader, HEADER_BYTES},
    metrics::Metrics,
    network::Lane,
};

/// Maximum size of a payload that is copied into a shared send buffer. Larger payloads are passed
/// to QUIC as separate chunks, without copying. At 4 KiB, copying costs about as much as handling a
/// separate chunk.
const MAX_COPY_BYTES: usize = 4 * 1024;

/// Number of bytes to allocate at a time for the buffer into which small outgoing frames are
/// copied. 16 KiB holds a few hundred small frames.
const TAIL_RESERVE_BYTES: usize = 16 * 1024;

/// The reason that a frame could not be added to a send queue. The `Full` variant gives the payload
/// back to the caller.
#[derive(Debug)]
pub(crate) enum PushError {
    Full(Bytes),
    Closed,
}

/// The bounded queue of frames that wait to be sent on one lane (a QUIC stream to a peer).
pub(crate) struct LaneQueue {
    lane: Lane,
    max_frames: usize,
    max_bytes: usize,
    state: Mutex<State>,
    not_empty: Notify,
    drained: Notify,
    /// Total size of the large frames whose senders are waiting because this send queue is full.
    blocked_bytes: AtomicUsize,
    metrics: Arc<Metrics>,
}

#[derive(Default)]
struct State {
    chunks: Vec<Bytes>,
    tail: BytesMut,
    frames: usize,
    bytes: usize,
    closed: bool,
}

impl LaneQueue {
    pub(crate) fn new(
        lane: Lane,
        max_frames: usize,
        max_bytes: usize,
        metrics: Arc<Metrics>,
    ) -> Self {
        let (state, blocked_bytes) = (Mutex::default(), AtomicUsize::new(0));
        let (not_empty, drained) = (Notify::new(), Notify::new());
        Self { lane, max_frames, max_bytes, state, not_empty, drained, blocked_bytes, metrics }
    }

    pub(crate) fn lane(&self) -> Lane {
        self.lane
    }

    /// Queues a frame. An empty queue accepts a frame of any size, so that a low byte limit cannot
    /// block a large frame forever.
    pub(crate) fn push(&self, header: FrameHeader, payload: Bytes) -> Result<(), PushError> {
        let bytes = HEADER_BYTES + payload.len();
        let was_empty = {
            let mut state = self.state.lock();
            if state.closed {
                return Err(PushError::Closed);
            }
            let is_full = state.frames >= self.max_frames || state.bytes + bytes > self.max_bytes;
            if is_full && state.frames > 0 {
                return Err(PushError::Full(payload));
            }
            if state.tail.capacity() - state.tail.len() < bytes.min(MAX_COPY_BYTES) {
                state.tail.reserve(TAIL_RESERVE_BYTES);
            }
            state.tail.extend_from_slice(&header.encode(payload.len()));
            if payload.len() <= MAX_COPY_BYTES {
                state.tail.extend_from_slice(&payload);
            } else {
                let tail = state.tail.split().freeze();
                state.chunks.push(tail);
                state.chunks.push(payload);
            }
            state.bytes += bytes;
            state.frames += 1;
            state.frames == 1
        };
        self.metrics.lane_queue_frames(self.lane).increment(1.0);
        if was_empty {
            self.not_empty.notify_one();
        }
        Ok(())
    }

    /// Adds a frame to the send queue, and waits for space if the queue is full. If there is still
    /// no space at `deadline`, the frame is dropped.
    ///
    /// Small frames may always wait. Large frames may wait only while their total size is within
    /// the queue's byte limit. For a large frame that exceeds this total, the call returns `false`
    /// immediately. This avoids keeping thousands of large responses in memory that cannot be sent
    /// in time.
    pub(crate) async fn push_until(
        &self,
        header: FrameHeader,
        mut payload: Bytes,
        deadline: Instant,
    ) -> bool {
        match self.push(header, payload) {
            Ok(()) | Err(PushError::Closed) => return true,
            Err(PushError::Full(returned)) => payload = returned,
        }
        let bytes = if payload.len() > MAX_COPY_BYTES { payload.len() } else { 0 };
        let guard = BlockedBytesGuard(&self.blocked_bytes, bytes);
        if guard.0.fetch_add(bytes, Relaxed) + bytes > self.max_bytes && bytes > 0 {
            return false;
        }
        loop {
            let mut drained = std::pin::pin!(self.drained.notified());
            drained.as_mut().enable();
            match self.push(header, payload) {
                Ok(()) | Err(PushError::Closed) => return true,
                Err(PushError::Full(returned)) => payload = returned,
            }
            if timeout_at(deadline, drained).await.is_err() {
                return true;
            }
        }
    }

    /// Closes the queue, drops its frames and rejects new ones.
    pub(crate) fn close(&self) {
        let dropped = {
            let mut state = self.state.lock();
            let dropped = mem::take(&mut *state);
            state.closed = true;
            dropped
        };
        self.metrics.lane_queue_frames(self.lane).decrement(dropped.frames as f64);
        self.not_empty.notify_one();
        self.drained.notify_waiters();
    }

    /// Waits for frames and moves all of them into `batch`, which must be empty. Returns their size
    /// in bytes, or `None` if the queue is closed.
    async fn next_batch(&self, batch: &mut Vec<Bytes>) -> Option<usize> {
        loop {
            {
                let mut state = self.state.lock();
                if state.closed {
                    return None;
                }
                if state.frames > 0 {
                    mem::swap(&mut state.chunks, batch);
                    if !state.tail.is_empty() {
                        batch.push(state.tail.split().freeze());
                    }
                    self.metrics.lane_queue_frames(self.lane).decrement(state.frames as f64);
                    state.frames = 0;
                    let bytes = mem::take(&mut state.bytes);
                    drop(state);
                    self.drained.notify_waiters();
                    return Some(bytes);
                }
            }
            self.not_empty.notified().await;
            // Yield to the scheduler once, so that other ready tasks can queue their frames too.
            // Sending those frames together needs fewer packets and system calls.
            tokio::task::yield_now().await;
        }
    }
}

/// Tracks a frame that waits for space in a send queue. When dropped, subtracts the frame's size
/// from `LaneQueue::blocked_bytes`.
struct BlockedBytesGuard<'a>(&'a AtomicUsize, usize);

impl Drop for BlockedBytesGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Relaxed);
    }
}

/// Writes the frames from `queue` to a QUIC stream until the queue or the connection closes. The
/// write loops of all streams of a connection run in one task, so that their frames share packets.
pub(crate) async fn write_loop(queue: &LaneQueue, mut stream: SendStream) -> Option<CloseCode> {
    let mut batch = Vec::new();
    while let Some(bytes) = queue.next_batch(&mut batch).await {
        queue.metrics.sent_bytes(queue.lane).increment(bytes as u64);
        match stream.write_all_chunks(&mut batch).await {
            Ok(()) => batch.clear(),
            Err(quinn::WriteError::ConnectionLost(_)) => return None,
            Err(_) => return Some(CloseCode::LaneClosed),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use tokio::time::Duration;

    use super::*;
    use crate::frame::{FrameDecoder, FrameKind};

    fn new_queue(lane: Lane, max_frames: usize, max_bytes: usize) -> LaneQueue {
        LaneQueue::new(lane, max_frames, max_bytes, Arc::new(Metrics::new()))
    }

    fn header(id: u64) -> FrameHeader {
        FrameHeader { kind: FrameKind::Notification, id, deadline_ms: 0 }
    }

    fn push(queue: &LaneQueue, id: u64, bytes: usize) -> Result<(), PushError> {
        queue.push(header(id), Bytes::from(vec![id as u8; bytes]))
    }

    /// Returns the ids of the frames in a batch.
    fn ids(batch: &[Bytes]) -> Vec<u64> {
        let mut decoder = FrameDecoder::default();
        let mut ids = Vec::new();
        for chunk in batch {
            let mut chunk = chunk.clone();
            while let Some(frame) = decoder.decode(&mut chunk).unwrap() {
                assert!(frame.payload.iter().all(|&byte| byte == frame.header.id as u8));
                ids.push(frame.header.id);
            }
        }
        ids
    }

    #[tokio::test]
    async fn batch_preserves_frame_order_for_all_sizes() {
        let queue = new_queue(Lane::Urgent, 100, 1_000_000);
        let sizes = [0, 10, MAX_COPY_BYTES, MAX_COPY_BYTES + 1, 5, 100_000, 100_000, 1];
        for (id, bytes) in sizes.into_iter().enumerate() {
            push(&queue, id as u64, bytes).unwrap();
        }
        let mut batch = Vec::new();
        let bytes = queue.next_batch(&mut batch).await.unwrap();
        assert_eq!(bytes, batch.iter().map(Bytes::len).sum::<usize>());
        assert_eq!(ids(&batch), (0..sizes.len() as u64).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn full_queue_returns_payload_until_drained() {
        let by_count = new_queue(Lane::Urgent, 2, 1_000);
        let by_bytes = new_queue(Lane::Urgent, 100, 2 * (HEADER_BYTES + 10));
        for queue in [by_count, by_bytes] {
            push(&queue, 1, 10).unwrap();
            push(&queue, 2, 10).unwrap();
            let Err(PushError::Full(payload)) = push(&queue, 3, 10) else {
                panic!("the queue should be full")
            };
            assert_eq!(payload, vec![3; 10]);
            let mut batch = Vec::new();
            queue.next_batch(&mut batch).await.unwrap();
            push(&queue, 4, 10).unwrap();
        }
    }

    #[test]
    fn empty_queue_accepts_frame_over_byte_limit() {
        let queue = new_queue(Lane::Bulk, 10, 100);
        push(&queue, 1, 1_000).unwrap();
        assert!(matches!(push(&queue, 2, 0), Err(PushError::Full(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn blocked_frame_is_queued_after_drain_or_dropped_at_deadline() {
        let queue = new_queue(Lane::Urgent, 1, 1_000);
        push(&queue, 1, 1).unwrap();
        let deadline = Instant::now() + Duration::from_secs(1);
        queue.push_until(header(2), Bytes::from_static(&[2]), deadline).await;
        assert_eq!(Instant::now(), deadline);

        let deadline = deadline + Duration::from_secs(1);
        let mut batch = Vec::new();
        let (_, batch_bytes) = tokio::join!(
            queue.push_until(header(3), Bytes::from_static(&[3]), deadline),
            queue.next_batch(&mut batch),
        );
        assert!(batch_bytes.is_some());
        assert_eq!(ids(&batch), [1]);
        batch.clear();
        queue.next_batch(&mut batch).await.unwrap();
        assert_eq!(ids(&batch), [3]);
    }

    #[tokio::test(start_paused = true)]
    async fn blocked_large_frames_are_bounded_by_lane_capacity() {
        const LARGE: usize = 10_000;
        let queue = new_queue(Lane::Urgent, 100, 2 * LARGE);
        let deadline = Instant::now() + Duration::from_secs(1);
        let wait = |id, bytes| queue.push_until(header(id), vec![0; bytes].into(), deadline);
        assert!(wait(1, 2 * LARGE).await, "an empty queue should accept the frame");
        let (first, second, third, small) =
            tokio::join!(wait(2, LARGE), wait(3, LARGE), wait(4, LARGE), wait(5, 10));
        assert_eq!((first, second, third, small), (true, true, false, true));
        assert_eq!(queue.blocked_bytes.load(Relaxed), 0);
    }

    #[tokio::test]
    async fn closed_queue_rejects_pushes_and_yields_no_batch() {
        let queue = new_queue(Lane::Urgent, 10, 1_000);
        push(&queue, 1, 1).unwrap();
        queue.close();
        assert!(matches!(push(&queue, 2, 1), Err(PushError::Closed)));
        assert_eq!(queue.next_batch(&mut Vec::new()).await, None);
    }
}
