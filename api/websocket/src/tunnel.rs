//! A protocol of streams within binary messages of WebSocket: the connection itself is the one of TCP or QUIC, on a pipe.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead as _, AsyncWrite as _, AsyncWriteExt as _, DuplexStream, ReadBuf};

use crate::{
    Protocol, SendBuffer,
    codec::{CloseCode, Flow},
};

/// What the pipe holds in each direction, and what is moved at once.
const PIPE_BYTES: usize = 4096;

/// How many of these bytes make the protocol's next message; `None` while more of it has to come. Each is a message of
/// WebSocket.
pub type MessageLenFn = fn(&[u8]) -> Option<usize>;

/// See the module.
pub struct Tunnel {
    /// The connection at the other end of the pipe; `None` once it is over.
    task: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    pipe: DuplexStream,
    /// What came and did not fit into the pipe.
    input: BytesMut,
    /// What was said and is no whole message yet.
    output: BytesMut,
    message_len: MessageLenFn,
    /// Has so many bytes counted; answers whether there is memory for them.
    try_reserve: Box<dyn FnMut(usize) -> bool + Send>,
    drains_input_on_close: bool,
}

impl Tunnel {
    /// A connection that `serve` serves, with what it holds counted by `hold`, which answers whether there is memory for
    /// so many bytes.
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
            output: BytesMut::new(),
            message_len,
            try_reserve: Box::new(try_reserve),
            drains_input_on_close: false,
        }
    }

    /// The same for clients who say something and are gone: the connection hears it to its end.
    #[must_use]
    pub fn drain_input_on_close(self) -> Self {
        Self { drains_input_on_close: true, ..self }
    }

    /// Gives the connection what came. Answers whether it took some.
    fn poll_input(&mut self, cx: &mut Context<'_>) -> bool {
        if self.input.is_empty() {
            return false;
        }
        match Pin::new(&mut self.pipe).poll_write(cx, &self.input) {
            Poll::Ready(Ok(bytes)) => self.input.advance(bytes),
            // It is over, and reads nothing more.
            Poll::Ready(Err(_)) => self.input.clear(),
            Poll::Pending => return false,
        }
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }
        true
    }

    /// Takes what the connection says. Answers whether there was some.
    fn poll_output(&mut self, out: &mut SendBuffer, cx: &mut Context<'_>) -> bool {
        let mut bytes = [0; PIPE_BYTES];
        let mut read_buf = ReadBuf::new(&mut bytes);
        match Pin::new(&mut self.pipe).poll_read(cx, &mut read_buf) {
            Poll::Ready(Ok(())) if !read_buf.filled().is_empty() => {
                self.output.extend_from_slice(read_buf.filled());
                if !(self.try_reserve)(self.input.len() + self.output.len()) {
                    out.close(CloseCode::TryAgainLater);
                    return false;
                }
                while let Some(length) = (self.message_len)(&self.output) {
                    out.push_binary(&self.output.split_to(length));
                }
                if self.output.is_empty() {
                    self.output = BytesMut::new();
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
        if (self.try_reserve)(self.input.len() + bytes.len() + self.output.len()) {
            self.input.extend_from_slice(bytes);
        } else {
            out.close(CloseCode::TryAgainLater);
        }
        // What came together the connection gets together, as it would over TCP.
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

    fn on_closed(self: Box<Self>) {
        let Self { task: Some(task), pipe, input, drains_input_on_close: true, .. } = *self else {
            return;
        };
        tokio::spawn(async move {
            let (mut output, mut writer) = tokio::io::split(pipe);
            let write_input = async {
                writer.write_all(&input).await?;
                writer.shutdown().await
            };
            let mut sink = tokio::io::sink();
            // Whether it hears all is its business.
            let _ = tokio::join!(task, write_input, tokio::io::copy(&mut output, &mut sink));
        });
    }
}
