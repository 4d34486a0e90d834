//! WebSocket: the RFC 6455 codec and the task that owns a socket.
//!
//! One connection is one lean actor: a task with a bounded mailbox, no buffers while it idles
//! (reads go through a buffer of the thread), and timers that exist once. What frames mean is a
//! [`Protocol`]'s business; what the node may spare for them, and when it goes away, its [`ConnectionHost`]'s.

mod buffer_pool;
pub mod codec;
mod config;
mod connection;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod metrics;
mod protocol;
mod rng;
mod send_buffer;
mod tunnel;

use base64::Engine as _;
use sha1::{Digest as _, Sha1};

pub use buffer_pool::{return_write_buffer, take_write_buffer, with_read_buffer};
pub use config::WebSocketConfig;
pub use connection::WebSocketConnection;
pub use protocol::{ConnectionHost, Protocol};
pub use rng::FastRng;
pub use send_buffer::SendBuffer;
pub use tunnel::{MessageLenFn, Tunnel};

/// `Sec-WebSocket-Accept` for a client's key (RFC 6455 section 4.2.2).
pub fn accept_key(key: &[u8]) -> String {
    /// RFC 6455 section 1.3.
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
