//! A WebSocket (RFC 6455) codec and server-side connection task.
//!
//! Each connection is one lightweight task with a bounded mailbox and a single timer. Idle
//! connections hold no buffers, because reads use a thread-local buffer. A [`Protocol`] handles the
//! messages. A [`ConnectionHost`] limits memory use and signals when the node is draining.
//!
//! # Example
//!
//! Decode a client's text frame that arrives in two reads.
//!
//! ```
//! use heliograph_websocket::codec::{
//!     DecodeEvent, Decoder, EndpointRole, Flow, Opcode, write_masked_frame,
//! };
//!
//! let mut frame = Vec::new();
//! write_masked_frame(&mut frame, Opcode::Text, b"Hello", [0x37, 0xfa, 0x21, 0x3d]);
//!
//! let max_message_bytes = 1024;
//! let mut decoder = Decoder::new(EndpointRole::Server, max_message_bytes);
//! let mut texts = Vec::new();
//! for read in frame.chunks_mut(8) {
//!     decoder.feed(read, |event| {
//!         if let DecodeEvent::Text(text) = event {
//!             texts.push(text.to_owned());
//!         }
//!         Flow::Continue
//!     })?;
//! }
//! assert_eq!(texts, ["Hello"]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod buffer_pool;
pub mod codec;
mod config;
mod connection;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod metrics;
mod protocol;
mod send_buffer;
mod tunnel;

use base64::Engine as _;
use sha1::{Digest as _, Sha1};

pub use buffer_pool::{return_write_buffer, take_write_buffer, with_read_buffer};
pub use config::WebSocketConfig;
pub use connection::WebSocketConnection;
pub use protocol::{Cleanup, ConnectionHost, Protocol};
pub use send_buffer::SendBuffer;
pub use tunnel::{MessageLenFn, Tunnel};

/// Computes `Sec-WebSocket-Accept` for a client's key (RFC 6455 section 4.2.2).
pub fn accept_key(key: &[u8]) -> String {
    /// The handshake GUID from RFC 6455 section 1.3.
    const GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
    let digest = Sha1::new().chain_update(key).chain_update(GUID).finalize();
    base64::engine::general_purpose::STANDARD.encode(digest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accept_key_matches_rfc_example() {
        assert_eq!(accept_key(b"dGhlIHNhbXBsZSBub25jZQ=="), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }
}
