//! Streams that wait for a turn before each read, which puts every protocol under the CPU budget.
//!
//! A stream asks for a turn only when input has arrived, so idle connections are never queued.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use quinn::RecvStream;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

use super::task::poll_read_turn;

/// A client's TCP socket. It is below TLS, so handshakes and decryption need turns too.
pub(crate) struct BudgetedTcp {
    tcp: TcpStream,
    /// A socket stays readable after the end of its input, but such reads need no turn.
    has_input_ended: bool,
    /// The number of bytes that may still be read. A read beyond that fails.
    pub(crate) read_allowance: usize,
}

impl From<TcpStream> for BudgetedTcp {
    fn from(tcp: TcpStream) -> Self {
        Self { tcp, has_input_ended: false, read_allowance: usize::MAX }
    }
}

impl AsyncRead for BudgetedTcp {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.has_input_ended {
            ready!(self.tcp.poll_read_ready(cx))?;
            ready!(poll_read_turn(cx));
        }
        let space = buf.remaining();
        ready!(Pin::new(&mut self.tcp).poll_read(cx, buf))?;
        self.has_input_ended = space > 0 && buf.remaining() == space;
        let allowance = self.read_allowance.checked_sub(space - buf.remaining());
        self.read_allowance = allowance.ok_or(io::ErrorKind::QuotaExceeded)?;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for BudgetedTcp {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().tcp).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().tcp).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.tcp.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().tcp).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().tcp).poll_shutdown(cx)
    }
}

/// The receiving half of a client's QUIC stream.
pub(crate) struct BudgetedRecv {
    stream: RecvStream,
    /// The first byte of the input that waits for a turn. quinn cannot report input without a read.
    peeked: Option<u8>,
}

impl From<RecvStream> for BudgetedRecv {
    fn from(stream: RecvStream) -> Self {
        Self { stream, peeked: None }
    }
}

impl AsyncRead for BudgetedRecv {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut first = [0];
        if self.peeked.is_none() && ready!(self.stream.poll_read(cx, &mut first))? == 1 {
            self.peeked = Some(first[0]);
        }
        if let Some(byte) = self.peeked.filter(|_| buf.remaining() > 0) {
            ready!(poll_read_turn(cx));
            self.peeked = None;
            buf.put_slice(&[byte]);
            // The read has succeeded even if no more bytes are available yet.
            let _ = self.stream.poll_read_buf(cx, buf)?;
        }
        Poll::Ready(Ok(()))
    }
}
