//! Traits that connect a WebSocket to its application protocol and to the node that hosts it.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use tokio::time::Instant;

use crate::{
    SendBuffer,
    codec::{CloseCode, Flow},
};

/// Work that a [`Protocol`] must finish after its connection has closed.
pub type Cleanup = Pin<Box<dyn Future<Output = ()> + Send>>;

/// An application protocol that handles the messages of one WebSocket connection.
pub trait Protocol: Send {
    /// Handles a text message. Returning [`Flow::Pause`] suspends input until
    /// [`Protocol::is_ready_for_input`] returns `true`.
    fn on_text(&mut self, text: &str, out: &mut SendBuffer, cx: &mut Context<'_>) -> Flow {
        let _ = (text, cx);
        out.close(CloseCode::Unsupported);
        Flow::Pause
    }

    /// Handles a binary message. The return value controls input as in [`Protocol::on_text`].
    fn on_binary(&mut self, bytes: &[u8], out: &mut SendBuffer, cx: &mut Context<'_>) -> Flow {
        let _ = (bytes, cx);
        out.close(CloseCode::Unsupported);
        Flow::Pause
    }

    /// Returns `true` if the protocol can accept more messages.
    fn is_ready_for_input(&self) -> bool {
        true
    }

    /// Returns the number of bytes that may be read from the socket now.
    ///
    /// Control frames count too. Allow at least a few bytes per second, or the connection will
    /// appear dead.
    ///
    /// # Errors
    /// Returns the time at which to try again if no bytes may be read now.
    fn read_allowance(&self) -> Result<usize, Instant> {
        Ok(usize::MAX)
    }

    /// Called with the number of bytes read from the socket.
    fn on_bytes_read(&mut self, _bytes: usize) {}

    /// Returns the number of bytes that may be written to the socket now.
    ///
    /// # Errors
    /// Returns the time at which to try again if no bytes may be written now.
    fn write_allowance(&self) -> Result<usize, Instant> {
        Ok(usize::MAX)
    }

    /// Called with the number of bytes written to the socket.
    fn on_bytes_written(&mut self, _bytes: usize) {}

    /// Called when the peer answers the Ping with this nonce. The peer has then read everything
    /// before that Ping, including unanswered earlier Pings. Nonces increase and wrap around.
    fn on_pong(&mut self, _nonce: u64) {}

    /// Queues the application protocol's outgoing messages in `out`. Registers `cx` to be woken
    /// when there are more messages to send.
    ///
    /// While `out` is not empty, the implementation should queue only urgent messages, so that the
    /// buffer eventually becomes empty.
    fn poll(&mut self, out: &mut SendBuffer, cx: &mut Context<'_>);

    /// Called when the whole send buffer has been written to the socket.
    fn on_flushed(&mut self) {}

    /// Returns the time at which [`Protocol::on_deadline`] should be called.
    fn deadline(&self) -> Option<Instant> {
        None
    }

    /// Called when the time returned by [`Protocol::deadline`] has passed.
    fn on_deadline(&mut self, _out: &mut SendBuffer) {}

    /// Called when the node is draining. The protocol should finish its work in progress and then
    /// close the connection.
    fn on_drain(&mut self, out: &mut SendBuffer) {
        out.close(CloseCode::Restart);
    }

    /// Called when no more messages will be received. May return a future that finishes processing
    /// earlier messages. The connection's task runs that future before it ends.
    fn on_closed(self: Box<Self>) -> Option<Cleanup> {
        None
    }
}

/// The services that the server provides to a WebSocket connection: memory, CPU time, and a signal
/// when the node is draining.
pub trait ConnectionHost: Send {
    /// Resizes the memory reserved for this connection to `bytes`. Returns `false` if not enough
    /// memory is available. Reducing the size always succeeds.
    fn try_reserve(&mut self, bytes: usize) -> bool;

    /// Polls whether the connection may use CPU time for another frame. By default, it always may.
    fn poll_turn(&mut self, _cx: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }

    /// Polls whether the node has started to drain its client connections. Returns `Ready` once,
    /// with the time at which this connection should close.
    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<Instant>;
}
