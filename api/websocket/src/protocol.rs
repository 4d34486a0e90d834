//! What a connection is told by those on its two sides: what frames mean, and what it may have.

use std::task::{Context, Poll};

use tokio::time::Instant;

use crate::{
    FastRng, SendBuffer,
    codec::{CloseCode, Flow},
};

/// What the frames of a connection mean.
pub trait Protocol: Send {
    /// A text message came. Answering [`Flow::Pause`] holds back what follows until
    /// [`Protocol::is_ready_for_input`].
    fn on_text(&mut self, text: &str, out: &mut SendBuffer, cx: &mut Context<'_>) -> Flow {
        let _ = (text, cx);
        out.close(CloseCode::Unsupported);
        Flow::Pause
    }

    /// A binary message came; otherwise as [`Protocol::on_text`].
    fn on_binary(&mut self, bytes: &[u8], out: &mut SendBuffer, cx: &mut Context<'_>) -> Flow {
        let _ = (bytes, cx);
        out.close(CloseCode::Unsupported);
        Flow::Pause
    }

    /// Whether further messages may come.
    fn is_ready_for_input(&self) -> bool {
        true
    }

    /// How many bytes may be read off the socket now. Frames of control are among them: less than some a second and the
    /// connection passes for dead.
    ///
    /// # Errors
    /// From when on there may be some, where there may be none now.
    fn read_allowance(&self) -> Result<usize, Instant> {
        Ok(usize::MAX)
    }

    /// So many were.
    fn on_bytes_read(&mut self, _bytes: usize) {}

    /// How many bytes may be written to the socket now.
    ///
    /// # Errors
    /// As [`Protocol::read_allowance`].
    fn write_allowance(&self) -> Result<usize, Instant> {
        Ok(usize::MAX)
    }

    /// So many were.
    fn on_bytes_written(&mut self, _bytes: usize) {}

    /// A Pong to the Ping with this nonce came: the peer has read all before it, also earlier Pings that it did not
    /// answer. Nonces ascend, and wrap.
    fn on_pong(&mut self, _nonce: u64) {}

    /// Adds frames that the protocol has of itself, and registers `cx` for more. It should add
    /// none but urgent ones while the outbox is not empty: what waits must be flushed some time.
    fn poll(&mut self, out: &mut SendBuffer, cx: &mut Context<'_>);

    /// The socket has taken all that was in the outbox.
    fn on_flushed(&mut self) {}

    /// When [`Protocol::on_deadline`] wants to be called.
    fn deadline(&self) -> Option<Instant> {
        None
    }

    /// The deadline has passed.
    fn on_deadline(&mut self, _out: &mut SendBuffer) {}

    /// The node goes away: bring to an end what is under way, and close then.
    fn on_drain(&mut self, out: &mut SendBuffer) {
        out.close(CloseCode::Restart);
    }

    /// The peer says no more, or is not heard any more. What came before may still be brought to its end.
    fn on_closed(self: Box<Self>) {}
}

/// What a node grants a connection.
pub trait ConnectionHost: Send {
    /// The connection holds so many bytes from now on. Answers whether there is memory for them; less
    /// than before is never refused.
    fn try_reserve(&mut self, bytes: usize) -> bool;

    /// Ready, once, when the connection has to go: with the moment of its turn.
    fn poll_drain(&mut self, rng: &mut FastRng, cx: &mut Context<'_>) -> Poll<Instant>;
}
