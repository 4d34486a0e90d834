//! Tunnels a byte-stream protocol through binary WebSocket messages.
//!
//! The same handler that serves TCP or QUIC runs on an in-memory pipe.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead as _, AsyncWrite as _, AsyncWriteExt as _, DuplexStream, ReadBuf};

use crate::{
    Cleanup, Protocol, SendBuffer,
    codec::{CloseCode, Flow},
};

/// Capacity of the pipe in each direction, and the maximum size of one transfer.
const PIPE_BYTES: usize = 4096;

/// A function that returns the length of the first message in a buffer, or `None` if that message
/// is incomplete. Each message is sent as one WebSocket message.
pub type MessageLenFn = fn(&[u8]) -> Option<usize>;

/// A [`Protocol`] that connects binary WebSocket messages to a byte-stream handler.
pub struct Tunnel {
    /// The future that serves the tunneled byte stream from the other end of `pipe`. `None` after
    /// that future has finished.
    task: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    pipe: DuplexStream,
    /// Received bytes that have not been written to the pipe yet.
    input: BytesMut,
    /// Size of the allocation behind `input`, which is freed only when `input` is empty.
    input_bytes: usize,
    /// Handler output that does not form a complete message yet.
    output: BytesMut,
    message_len: MessageLenFn,
    /// Reserves memory for the buffered bytes. Returns `false` if there is not enough.
    try_reserve: Box<dyn FnMut(usize) -> bool + Send>,
    drains_input_on_close: bool,
}

impl Tunnel {
    /// Creates a tunnel that runs `serve` on the inner byte stream. `try_reserve` is called with
    /// the number of buffered bytes and returns `false` if there is not enough memory.
    pub fn new<F>(
        serve: impl FnOnce(DuplexStream) -> F,
        message_len: MessageLenFn,
        try_reserve: impl FnMut(usize) -> bool + Send + 'static,
    ) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (pipe, inner_end) = tokio::io::duplex(PIPE_BYTES);
        Self {
            task: Some(Box::pin(serve(inner_end))),
            pipe,
            input: BytesMut::new(),
            input_bytes: 0,
            output: BytesMut::new(),
            message_len,
            try_reserve: Box::new(try_reserve),
            drains_input_on_close: false,
        }
    }

    /// Lets the handler process all remaining input after the WebSocket closes. Use this for
    /// clients that send and immediately disconnect.
    #[must_use]
    pub fn drain_input_on_close(self) -> Self {
        Self { drains_input_on_close: true, ..self }
    }

    /// Writes buffered input to the handler. Returns `true` if any input was consumed.
    fn poll_input(&mut self, cx: &mut Context<'_>) -> bool {
        if self.input.is_empty() {
            return false;
        }
        match Pin::new(&mut self.pipe).poll_write(cx, &self.input) {
            Poll::Ready(Ok(bytes)) => self.input.advance(bytes),
            // A write error means that the stream handler has closed its end of the pipe, so
            // discard the remaining input.
            Poll::Ready(Err(_)) => self.input.clear(),
            Poll::Pending => return false,
        }
        if self.input.is_empty() {
            (self.input, self.input_bytes) = (BytesMut::new(), 0);
            (self.try_reserve)(self.output.len());
        }
        true
    }

    /// Reads the handler's output and queues complete messages. Returns `true` on progress.
    fn poll_output(&mut self, out: &mut SendBuffer, cx: &mut Context<'_>) -> bool {
        let mut bytes = [0; PIPE_BYTES];
        let mut read_buf = ReadBuf::new(&mut bytes);
        match Pin::new(&mut self.pipe).poll_read(cx, &mut read_buf) {
            Poll::Ready(Ok(())) if !read_buf.filled().is_empty() => {
                self.output.extend_from_slice(read_buf.filled());
                if !(self.try_reserve)(self.input_bytes + self.output.len()) {
                    out.close(CloseCode::TryAgainLater);
                    return false;
                }
                let mut has_sent = false;
                while let Some(length) = (self.message_len)(&self.output) {
                    out.push_binary(&self.output.split_to(length));
                    has_sent = true;
                }
                if has_sent {
                    // Copy the rest, which would keep the allocation of the whole message.
                    self.output = BytesMut::from(&self.output[..]);
                    (self.try_reserve)(self.input_bytes + self.output.len());
                }
                true
            }
            Poll::Ready(_) => {
                out.close(CloseCode::Normal);
                false
            }
            Poll::Pending => false,
        }
    }
}

impl Protocol for Tunnel {
    fn on_binary(&mut self, bytes: &[u8], out: &mut SendBuffer, _: &mut Context<'_>) -> Flow {
        if (self.try_reserve)(self.input_bytes + bytes.len() + self.output.len()) {
            self.input_bytes += bytes.len();
            self.input.extend_from_slice(bytes);
        } else {
            out.close(CloseCode::TryAgainLater);
        }
        // Keep decoding until the buffered input would fill the pipe. The stream handler can then
        // read messages that arrived together in one read, as it would over TCP.
        if self.input.len() < PIPE_BYTES { Flow::Continue } else { Flow::Pause }
    }

    fn is_ready_for_input(&self) -> bool {
        self.input.is_empty()
    }

    fn poll(&mut self, out: &mut SendBuffer, cx: &mut Context<'_>) {
        loop {
            let mut made_progress = self.poll_input(cx);
            if let Some(task) = &mut self.task
                && task.as_mut().poll(cx).is_ready()
            {
                self.task = None;
            }
            made_progress |= out.is_empty() && self.poll_output(out, cx);
            if !made_progress {
                break;
            }
        }
    }

    fn on_closed(self: Box<Self>) -> Option<Cleanup> {
        let Self { task: Some(task), pipe, input, drains_input_on_close: true, .. } = *self else {
            return None;
        };
        Some(Box::pin(async move {
            let (mut output, mut writer) = tokio::io::split(pipe);
            let write_input = async {
                writer.write_all(&input).await?;
                writer.shutdown().await
            };
            let mut sink = tokio::io::sink();
            // Pass the remaining input to the stream handler and discard its output. Ignore I/O
            // errors, because the handler may exit without reading all input.
            let _ = tokio::join!(task, write_input, tokio::io::copy(&mut output, &mut sink));
        }))
    }
}
