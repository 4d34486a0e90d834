//! A buffer of encoded outgoing frames, which are written to the socket in batches.
//!
//! On a slow link, a long message takes minutes, and many clients disconnect if they get no Pong
//! for a few seconds. The buffer keeps such connections alive in three ways:
//!
//! - It splits long messages into fragments, and a Pong overtakes all frames that still wait.
//! - It inserts unsolicited Pongs (RFC 6455 section 5.5.3) at short distances. They arrive on time
//!   even if a proxy or the network holds far more data than the socket does.
//! - It inserts Pings between fragments, so that the server sees that the peer is still reading.
//!
//! Pings and unsolicited Pongs between fragments must be empty. If a control frame has a payload,
//! `dart:io` treats all earlier fragments as part of that payload, and the message is corrupted.

use metrics::gauge;

use crate::{
    buffer_pool,
    codec::{CloseCode, Fin, FrameHeader, Opcode, write_close, write_frame},
    metrics::QUEUED_BYTES,
};

/// Size of the send buffer at which the connection stops queuing messages. One batch of this size
/// carries one large message (82 KiB) or hundreds of small messages.
const HIGH_WATER_BYTES: usize = 64 * 1024;

/// A Ping is inserted each time this many message bytes have been queued. Each Pong then shows that
/// the peer is still reading and has received the messages before that Ping. On a slow 12 kbit/s
/// connection, 16 KiB takes 11 s.
const PING_INTERVAL_BYTES: usize = 16 * 1024;

/// Maximum payload of one frame, and the distance between unsolicited Pongs. 8 KiB takes 1 s at 64
/// kbit/s and 5.5 s at 12 kbit/s. The additional frames add 0.1% to a message.
const FRAGMENT_BYTES: usize = 8 * 1024;

/// Size of the waiting Pongs at which the connection stops reading from the client. Only a client
/// that floods the server with Pings reaches this limit.
const MAX_PONG_BYTES: usize = 1024;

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
    /// The part of `unacked_bytes` that was queued after the last unsolicited Pong.
    bytes_since_pong: usize,
    /// Number of Pings between fragments that the peer has not answered. A peer can send an empty
    /// Pong without reading anything, so only this many of them count as progress.
    unanswered_empty_pings: u8,
    bytes: Vec<u8>,
    /// Number of bytes in `bytes` that have been written to the socket.
    written: usize,
    /// The first frame boundary in `bytes` at or after `written`.
    frame_end: usize,
    /// Encoded Pongs that are written at `frame_end`, before the rest of `bytes`.
    pongs: Vec<u8>,
    /// Size of the longest message that was queued since the buffer was last empty.
    longest_message_bytes: usize,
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

    /// Queues a text message. `text` must be valid UTF-8.
    pub fn push_text(&mut self, text: &[u8]) {
        self.push_message(Opcode::Text, text);
    }

    /// Queues a binary message.
    pub fn push_binary(&mut self, bytes: &[u8]) {
        self.push_message(Opcode::Binary, bytes);
    }

    fn push_message(&mut self, opcode: Opcode, payload: &[u8]) {
        if self.is_ping_due() {
            self.push_ping();
        }
        let start = self.bytes.len();
        // Allow for the frame headers, so that the buffer does not double in size because of them.
        self.buffer().reserve(payload.len() + payload.len() / 512);
        let (mut opcode, mut rest) = (opcode, payload);
        while rest.len() > FRAGMENT_BYTES {
            self.push_fragment(opcode, Fin::More, &rest[..FRAGMENT_BYTES]);
            write_frame(self.buffer(), Opcode::Ping, &[]);
            self.unanswered_empty_pings = self.unanswered_empty_pings.saturating_add(1);
            (opcode, rest) = (Opcode::Continuation, &rest[FRAGMENT_BYTES..]);
        }
        self.push_fragment(opcode, Fin::Final, rest);
        self.longest_message_bytes = self.longest_message_bytes.max(self.bytes.len() - start);
        self.bytes_since_ping += payload.len();
        self.unacked_bytes += payload.len();
    }

    fn push_fragment(&mut self, opcode: Opcode, fin: Fin, payload: &[u8]) {
        if self.bytes_since_pong >= FRAGMENT_BYTES {
            self.bytes_since_pong = 0;
            write_frame(self.buffer(), Opcode::Pong, &[]);
        }
        self.bytes_since_pong += payload.len();
        let payload_bytes = payload.len() as u64;
        FrameHeader { fin, opcode, mask: None, payload_bytes }.write(self.buffer());
        self.bytes.extend_from_slice(payload);
    }

    /// Returns `true` if a Ping will be inserted before the next message.
    pub fn is_ping_due(&self) -> bool {
        self.bytes_since_ping >= PING_INTERVAL_BYTES
    }

    /// Queues a Ping and returns its nonce. The Ping never overtakes a message, so its Pong confirms
    /// all messages that were queued before it.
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
                (self.unacked_bytes, self.bytes_since_pong) = (0, 0);
                self.unanswered_empty_pings = 0;
            }
        }
        is_progress
    }

    /// Records a Pong without a payload. Returns `true` if it can be the reply to a Ping between
    /// fragments, which shows that the peer has read more data.
    pub(super) fn on_empty_pong(&mut self) -> bool {
        let is_progress = self.unanswered_empty_pings > 0;
        self.unanswered_empty_pings -= u8::from(is_progress);
        is_progress
    }

    /// Returns `true` if the peer may be behind with reading, so that its answer to the latest Ping
    /// may be late. This is the case if at least 16 KiB of messages are not yet confirmed by a
    /// Pong.
    pub(super) fn has_unacked_backlog(&self) -> bool {
        self.unacked_bytes >= PING_INTERVAL_BYTES
    }

    /// Queues a Pong frame. It overtakes the waiting frames, unless they are short.
    pub fn push_pong(&mut self, payload: &[u8]) {
        if self.pongs.is_empty() && self.pending_bytes() < FRAGMENT_BYTES {
            write_frame(self.buffer(), Opcode::Pong, payload);
        } else {
            write_frame(&mut self.pongs, Opcode::Pong, payload);
        }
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
        self.pending_bytes() == 0
    }

    /// Queues the Close frame. Pass `None` to echo a Close frame that had no code.
    pub(super) fn write_close(&mut self, close: Option<(u16, &str)>) {
        match close {
            Some((code, reason)) => write_close(self.buffer(), code, reason, None),
            None => write_frame(self.buffer(), Opcode::Close, &[]),
        }
    }

    /// Discards the frames between the one that is being written and the Close frame, which must be
    /// the last frame in the buffer.
    pub(super) fn skip_to_close(&mut self) {
        let mut close_start = self.frame_end;
        while close_start < self.bytes.len() && self.end_of_frame(close_start) < self.bytes.len() {
            close_start = self.end_of_frame(close_start);
        }
        if close_start > self.frame_end {
            // A Pong with a payload makes `dart:io` discard the fragments of the unfinished
            // message. It would otherwise read the close code from the first of them.
            let mut pong = Vec::new();
            write_frame(&mut pong, Opcode::Pong, &[0]);
            self.bytes.splice(self.frame_end..close_start, pong);
        }
    }

    /// Returns the end of the frame that starts at the offset `start` in `bytes`.
    fn end_of_frame(&self, start: usize) -> usize {
        let header = FrameHeader::parse(&self.bytes[start..]).ok().flatten();
        let (header, header_bytes) = header.expect("the buffer holds only complete frames");
        start + header_bytes + header.payload_bytes as usize
    }

    /// Returns `true` if the buffer is below its high-water mark, so more frames may be queued.
    pub fn has_capacity(&self) -> bool {
        self.pending_bytes() < HIGH_WATER_BYTES
    }

    /// Returns `true` if replies to the peer's frames may be queued. One long message does not
    /// count toward the limit, so that the peer's frames are still handled while it is written.
    pub fn has_capacity_for_replies(&self) -> bool {
        self.pending_bytes() < HIGH_WATER_BYTES + self.longest_message_bytes
            && self.pongs.len() < MAX_PONG_BYTES
    }

    /// Returns the number of bytes that have not been written to the socket yet.
    pub(super) fn pending_bytes(&self) -> usize {
        self.bytes.len() - self.written + self.pongs.len()
    }

    /// Returns the number of bytes in memory, including written bytes that were not removed yet.
    pub(super) fn held_bytes(&self) -> usize {
        self.bytes.len() + self.pongs.len()
    }

    fn is_writing_pongs(&self) -> bool {
        !self.pongs.is_empty() && self.written == self.frame_end
    }

    /// Returns the bytes to write next.
    pub(super) fn next_chunk(&self) -> &[u8] {
        if self.is_writing_pongs() {
            &self.pongs
        } else if self.pongs.is_empty() {
            &self.bytes[self.written..]
        } else {
            &self.bytes[self.written..self.frame_end]
        }
    }

    /// Marks the first `bytes` bytes of [`Self::next_chunk`] as written. Returns `true` if the
    /// buffer is now empty.
    pub(super) fn advance(&mut self, bytes: usize) -> bool {
        assert!(
            bytes <= self.next_chunk().len(),
            "the socket cannot write more bytes than were pending"
        );
        if self.is_writing_pongs() {
            self.pongs.drain(..bytes);
        } else {
            self.written += bytes;
        }
        if self.is_empty() {
            self.discard();
            return true;
        }
        while self.frame_end < self.written {
            self.frame_end = self.end_of_frame(self.frame_end);
        }
        // Replies can keep the buffer from ever becoming empty. Remove the written part once it is
        // the larger one, which copies each byte at most once on average.
        if self.written >= HIGH_WATER_BYTES.max(self.pending_bytes()) {
            self.bytes.drain(..self.written);
            self.bytes.shrink_to(2 * HIGH_WATER_BYTES);
            self.frame_end -= std::mem::take(&mut self.written);
        }
        if self.reported_bytes > 0 {
            self.report_queued_bytes(self.pending_bytes());
        }
        false
    }

    /// Discards all buffered bytes and releases their memory.
    pub(super) fn discard(&mut self) {
        (self.written, self.frame_end, self.longest_message_bytes) = (0, 0, 0);
        self.pongs = Vec::new();
        buffer_pool::return_write_buffer(std::mem::take(&mut self.bytes));
        self.report_queued_bytes(0);
    }

    /// Called when a write to the socket blocks. Adds the unwritten bytes of this buffer to the
    /// `QUEUED_BYTES` metric.
    pub(super) fn on_write_blocked(&mut self) {
        self.report_queued_bytes(self.pending_bytes());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn almost_written_message_holds_little_more_memory_than_is_counted() {
        let mut out = SendBuffer::new(0);
        out.push_binary(&vec![7; 8 << 20]);
        while out.pending_bytes() > 100_000 {
            out.advance(out.next_chunk().len().min(50_000));
        }
        assert!(out.bytes.capacity() < 4 * out.pending_bytes(), "{}", out.bytes.capacity());
    }
}
