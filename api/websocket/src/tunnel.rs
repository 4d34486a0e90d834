//! A protocol of streams within binary messages of WebSocket: the connection itself is the one of TCP or QUIC, on a pipe.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead as _, AsyncWrite as _, AsyncWriteExt as _, DuplexStream, ReadBuf};

use crate::{
    Outbox, Protocol,
    codec::{CloseCode, Flow},
};

/// What the pipe holds in each direction, and what is moved at once.
const PIPE_BYTES: usize = 4096;

/// How many of these bytes make the protocol's next message; `None` while more of it has to come. Each is a message of
/// WebSocket.
pub type Whole = fn(&[u8]) -> Option<usize>;

/// See the module.
pub struct Tunnel {
    /// The connection at the other end of the pipe; `None` once it is over.
    life: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    pipe: DuplexStream,
    /// What came and did not fit into the pipe.
    input: BytesMut,
    /// What was said and is no whole message yet.
    output: BytesMut,
    whole: Whole,
    /// Has so many bytes counted; answers whether there is memory for them.
    hold: Box<dyn FnMut(usize) -> bool + Send>,
    is_heard_out: bool,
}

impl Tunnel {
    /// A connection that `serve` serves, with what it holds counted by `hold`, which answers whether there is memory for
    /// so many bytes.
    pub fn new<F>(
        serve: impl FnOnce(DuplexStream) -> F,
        whole: Whole,
        hold: impl FnMut(usize) -> bool + Send + 'static,
    ) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (pipe, far) = tokio::io::duplex(PIPE_BYTES);
        Self {
            life: Some(Box::pin(serve(far))),
            pipe,
            input: BytesMut::new(),
            output: BytesMut::new(),
            whole,
            hold: Box::new(hold),
            is_heard_out: false,
        }
    }

    /// The same for clients who say something and are gone: the connection hears it to its end.
    #[must_use]
    pub fn heard_out(self) -> Self {
        Self { is_heard_out: true, ..self }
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
    fn poll_output(&mut self, out: &mut Outbox, cx: &mut Context<'_>) -> bool {
        let mut bytes = [0; PIPE_BYTES];
        let mut read = ReadBuf::new(&mut bytes);
        match Pin::new(&mut self.pipe).poll_read(cx, &mut read) {
            Poll::Ready(Ok(())) if !read.filled().is_empty() => {
                self.output.extend_from_slice(read.filled());
                if !(self.hold)(self.input.len() + self.output.len()) {
                    out.close(CloseCode::TryAgainLater);
                    return false;
                }
                while let Some(length) = (self.whole)(&self.output) {
                    out.binary(&self.output.split_to(length));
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
    fn binary(&mut self, bytes: &[u8], out: &mut Outbox, _: &mut Context<'_>) -> Flow {
        if (self.hold)(self.input.len() + bytes.len() + self.output.len()) {
            self.input.extend_from_slice(bytes);
        } else {
            out.close(CloseCode::TryAgainLater);
        }
        // What came together the connection gets together, as it would over TCP.
        if self.input.len() < PIPE_BYTES { Flow::Continue } else { Flow::Pause }
    }

    fn takes_input(&self) -> bool {
        self.input.is_empty()
    }

    fn poll(&mut self, out: &mut Outbox, cx: &mut Context<'_>) {
        loop {
            let mut has_moved = self.poll_input(cx);
            if let Some(life) = &mut self.life
                && life.as_mut().poll(cx).is_ready()
            {
                self.life = None;
            }
            has_moved |= out.is_empty() && self.poll_output(out, cx);
            if !has_moved {
                break;
            }
        }
    }

    fn ended(self: Box<Self>) {
        let Self { life: Some(life), pipe, input, is_heard_out: true, .. } = *self else { return };
        tokio::spawn(async move {
            let (mut output, mut rest) = tokio::io::split(pipe);
            let said = async {
                rest.write_all(&input).await?;
                rest.shutdown().await
            };
            let mut nobody = tokio::io::sink();
            // Whether it hears all is its business.
            let _ = tokio::join!(life, said, tokio::io::copy(&mut output, &mut nobody));
        });
    }
}
