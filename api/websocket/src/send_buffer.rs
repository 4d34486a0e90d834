//! A buffer of encoded outgoing frames, which are written to the socket in batches.

use metrics::gauge;

use crate::{
    buffer_pool,
    codec::{CloseCode, Opcode, write_close, write_frame},
    metrics::QUEUED_BYTES,
};

/// Size of the send buffer at which the connection stops queuing frames and stops reading from the
/// client. At this size, one socket write carries one large message (82 KiB) or hundreds of small
/// messages.
const HIGH_WATER_BYTES: usize = 64 * 1024;

/// A Ping is inserted each time this many message bytes have been queued. Each Pong then shows that
/// the peer is still reading and has received the messages before that Ping. On a slow 12 kbit/s
/// connection, 16 KiB takes 11 s.
const PING_INTERVAL_BYTES: usize = 16 * 1024;

/// Encoded frames that wait to be written to the socket, and any pending close request.
#[derive(Debug, Default)]
pub struct SendBuffer {
    /// The number (nonce) in the payload of the latest Ping. Each Ping uses the next number, so the
    /// number in a Pong shows how much of the stream the peer has read.
    last_ping_nonce: u64,
    last_pong_nonce: u64,
    /// Message bytes queued since the last Ping.
    bytes_since_ping: usize,
    /// Message bytes that the peer may not have read yet. This is reset to zero when the peer
    /// answers the most recent Ping.
    unacked_bytes: usize,
    bytes: Vec<u8>,
    /// Number of bytes in `bytes` that have been written to the socket.
    written: usize,
    close: Option<CloseCode>,
    /// Number of bytes that this buffer has currently added to the `QUEUED_BYTES` metric.
    reported_bytes: usize,
}

impl SendBuffer {
    /// Creates an empty send buffer. The numbers in Ping payloads count up from `initial_nonce`.
    /// This value must be random, so that a peer cannot answer a Ping without reading the Ping.
    pub(super) fn new(initial_nonce: u64) -> Self {
        let mut send_buffer = Self::default();
        (send_buffer.last_ping_nonce, send_buffer.last_pong_nonce) = (initial_nonce, initial_nonce);
        send_buffer
    }

    fn buffer(&mut self) -> &mut Vec<u8> {
        if self.bytes.capacity() == 0 {
            self.bytes = buffer_pool::take_write_buffer();
        }
        &mut self.bytes
    }

    /// Queues a text frame. `text` must be valid UTF-8.
    pub fn push_text(&mut self, text: &[u8]) {
        self.push_message(Opcode::Text, text);
    }

    /// Queues a binary frame.
    pub fn push_binary(&mut self, bytes: &[u8]) {
        self.push_message(Opcode::Binary, bytes);
    }

    fn push_message(&mut self, opcode: Opcode, payload: &[u8]) {
        if self.is_ping_due() {
            self.push_ping();
        }
        write_frame(self.buffer(), opcode, payload);
        self.bytes_since_ping += payload.len();
        self.unacked_bytes += payload.len();
    }

    /// Returns `true` if a Ping will be inserted before the next message.
    pub fn is_ping_due(&self) -> bool {
        self.bytes_since_ping >= PING_INTERVAL_BYTES
    }

    /// Queues a Ping and returns its nonce.
    pub fn push_ping(&mut self) -> u64 {
        self.last_ping_nonce = self.last_ping_nonce.wrapping_add(1);
        self.bytes_since_ping = 0;
        let nonce = self.last_ping_nonce;
        write_frame(self.buffer(), Opcode::Ping, &nonce.to_be_bytes());
        nonce
    }

    /// Records a Pong from the peer. Returns `true` if it answers a newer Ping than any earlier
    /// Pong did, which shows that the peer has read more data.
    pub(super) fn on_pong(&mut self, nonce: u64) -> bool {
        let distance = nonce.wrapping_sub(self.last_pong_nonce);
        let is_progress =
            distance > 0 && distance <= self.last_ping_nonce.wrapping_sub(self.last_pong_nonce);
        if is_progress {
            self.last_pong_nonce = nonce;
            if nonce == self.last_ping_nonce {
                self.unacked_bytes = 0;
            }
        }
        is_progress
    }

    /// Returns `true` if the peer may be behind with reading, so that its answer to the latest Ping
    /// may be late. This is the case if at least 16 KiB of messages are not yet confirmed by a
    /// Pong.
    pub(super) fn has_unacked_backlog(&self) -> bool {
        self.unacked_bytes >= PING_INTERVAL_BYTES
    }

    /// Queues a Pong frame.
    pub fn push_pong(&mut self, payload: &[u8]) {
        write_frame(self.buffer(), Opcode::Pong, payload);
    }

    /// Requests that the connection close after the frames queued so far. Only the first close code
    /// is used.
    pub fn close(&mut self, code: CloseCode) {
        self.close.get_or_insert(code);
    }

    /// Returns the requested close code, if any.
    pub(super) fn requested_close(&self) -> Option<CloseCode> {
        self.close
    }

    /// Returns `true` if this buffer holds no bytes that still have to be written to the socket.
    pub fn is_empty(&self) -> bool {
        self.pending().is_empty()
    }

    /// Queues the Close frame. Pass `None` to echo a Close frame that had no code.
    pub(super) fn write_close(&mut self, close: Option<(u16, &str)>) {
        match close {
            Some((code, reason)) => write_close(self.buffer(), code, reason, None),
            None => write_frame(self.buffer(), Opcode::Close, &[]),
        }
    }

    /// Returns `true` if the buffer is below its high-water mark, so more frames may be queued.
    pub fn has_capacity(&self) -> bool {
        self.pending().len() < HIGH_WATER_BYTES
    }

    /// Returns the bytes that have not been written to the socket yet.
    pub(super) fn pending(&self) -> &[u8] {
        &self.bytes[self.written..]
    }

    /// Marks `bytes` bytes as written. Returns `true` if the buffer is now empty.
    pub(super) fn advance(&mut self, bytes: usize) -> bool {
        self.written += bytes;
        assert!(
            self.written <= self.bytes.len(),
            "the socket cannot write more bytes than were pending"
        );
        if self.reported_bytes > 0 {
            self.report_queued_bytes(self.pending().len());
        }
        if self.written < self.bytes.len() {
            return false;
        }
        self.written = 0;
        buffer_pool::return_write_buffer(std::mem::take(&mut self.bytes));
        true
    }

    /// Discards all buffered bytes that have not been written to the socket yet.
    pub(super) fn discard(&mut self) {
        self.advance(self.pending().len());
    }

    /// Called when a write to the socket blocks. Adds the unwritten bytes of this buffer to the
    /// `QUEUED_BYTES` metric.
    pub(super) fn on_write_blocked(&mut self) {
        self.report_queued_bytes(self.pending().len());
    }

    fn report_queued_bytes(&mut self, bytes: usize) {
        if bytes != self.reported_bytes {
            gauge!(QUEUED_BYTES).increment(bytes as f64 - self.reported_bytes as f64);
            self.reported_bytes = bytes;
        }
    }
}

impl Drop for SendBuffer {
    fn drop(&mut self) {
        self.report_queued_bytes(0);
    }
}
