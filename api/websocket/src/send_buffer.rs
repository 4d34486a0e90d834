//! Frames on their way to a socket: encoded at once, written in one go.

use metrics::gauge;

use crate::{
    buffer_pool,
    codec::{CloseCode, Opcode, write_close, write_frame},
    metrics::QUEUED_BYTES,
};

/// Above this no further frames are encoded and none are read from the client: one large message
/// (82 KiB) or hundreds of small ones make one write.
const HIGH_WATER_BYTES: usize = 64 * 1024;

/// After so many bytes of text there is a Ping: on a slow line its Pong is the sign that the peer reads,
/// and what its messages are acknowledged by. 16 KiB take 11 s at 12 kbit/s.
const PING_INTERVAL_BYTES: usize = 16 * 1024;

/// Encoded frames that the socket has not taken yet, and the wish to close.
#[derive(Debug, Default)]
pub struct SendBuffer {
    /// Pings are numbered: a Pong to a newer one than before says that the peer has read on.
    last_ping_nonce: u64,
    last_pong_nonce: u64,
    /// Bytes of messages since the last Ping.
    bytes_since_ping: usize,
    /// Bytes of messages since the peer had read everything.
    unacked_bytes: usize,
    bytes: Vec<u8>,
    /// How much of `bytes` the socket has taken.
    written: usize,
    close: Option<CloseCode>,
    /// How much of this outbox the gauge of queued bytes counts.
    reported_bytes: usize,
}

impl SendBuffer {
    /// `start` is random: a peer cannot know the number of a Ping that it has not read.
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

    /// Adds a text frame; what it holds must be UTF-8.
    pub fn push_text(&mut self, text: &[u8]) {
        self.push_message(Opcode::Text, text);
    }

    /// Adds a binary frame.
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

    /// Whether the next message would have a Ping before it.
    pub fn is_ping_due(&self) -> bool {
        self.bytes_since_ping >= PING_INTERVAL_BYTES
    }

    /// Adds a Ping; answers its nonce.
    pub fn push_ping(&mut self) -> u64 {
        self.last_ping_nonce = self.last_ping_nonce.wrapping_add(1);
        self.bytes_since_ping = 0;
        let nonce = self.last_ping_nonce;
        write_frame(self.buffer(), Opcode::Ping, &nonce.to_be_bytes());
        nonce
    }

    /// A Pong came. Answers whether it says that the peer has read on.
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

    /// Whether a slow peer may have much to read before it comes to the last Ping.
    pub(super) fn has_unacked_backlog(&self) -> bool {
        self.unacked_bytes >= PING_INTERVAL_BYTES
    }

    /// Adds a Pong.
    pub fn push_pong(&mut self, payload: &[u8]) {
        write_frame(self.buffer(), Opcode::Pong, payload);
    }

    /// Asks for the connection to be closed after what was added so far. The first wish counts.
    pub fn close(&mut self, code: CloseCode) {
        self.close.get_or_insert(code);
    }

    /// The wish to close.
    pub(super) fn requested_close(&self) -> Option<CloseCode> {
        self.close
    }

    /// Whether the socket has taken everything.
    pub fn is_empty(&self) -> bool {
        self.pending().is_empty()
    }

    /// Adds the close frame itself; `None` echoes a close frame without a code.
    pub(super) fn write_close(&mut self, close: Option<(u16, &str)>) {
        match close {
            Some((code, reason)) => write_close(self.buffer(), code, reason, None),
            None => write_frame(self.buffer(), Opcode::Close, &[]),
        }
    }

    /// Whether more frames should be added.
    pub fn has_capacity(&self) -> bool {
        self.pending().len() < HIGH_WATER_BYTES
    }

    /// What the socket must still take.
    pub(super) fn pending(&self) -> &[u8] {
        &self.bytes[self.written..]
    }

    /// The socket took so many bytes. Answers whether that was all.
    pub(super) fn advance(&mut self, bytes: usize) -> bool {
        self.written += bytes;
        assert!(self.written <= self.bytes.len(), "a socket takes no more than it was given");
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

    /// Nobody takes what waits.
    pub(super) fn discard(&mut self) {
        self.advance(self.pending().len());
    }

    /// The socket takes no more for now: what is left counts as queued.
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
