//! Byte stream types for client connections.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use futures_util::future::BoxFuture;
use tokio::{
    io::{AsyncBufRead as _, AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tokio_util::either::Either;

use crate::{ConnectionContext, limits::cpu::io::BudgetedTcp};

/// Maximum bytes that a client may send without completing the TLS handshake or any plaintext. It
/// is enough for the largest record (18 KiB) and the rest of a read (4 KiB).
const MAX_TLS_BUFFER_BYTES: usize = 23 * 1024;
/// Maximum encrypted bytes that wait for a client that does not read. It is one record.
const SEND_BUFFER_BYTES: usize = 16 * 1024;

/// A client's connection: TCP, with or without TLS.
pub(crate) type Stream = Either<BudgetedTcp, Box<Tls>>;

/// A TLS connection with a limit on its incomplete input, which no memory budget counts. rustls
/// alone buffers up to 64 KiB of a handshake message, even after the handshake.
pub(crate) struct Tls(pub(crate) TlsStream<BudgetedTcp>);

impl Tls {
    pub(crate) async fn accept(acceptor: TlsAcceptor, tcp: TcpStream) -> io::Result<Box<Self>> {
        let mut tcp = BudgetedTcp::from(tcp);
        tcp.read_allowance = MAX_TLS_BUFFER_BYTES;
        let mut stream =
            acceptor.accept_with(tcp, |tls| tls.set_buffer_limit(Some(SEND_BUFFER_BYTES))).await?;
        stream.get_mut().0.read_allowance = MAX_TLS_BUFFER_BYTES;
        Ok(Box::new(Self(stream)))
    }
}

impl AsyncRead for Tls {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Take one record at a time, because the stream's own `poll_read` reads several.
        let plaintext = ready!(Pin::new(&mut self.0).poll_fill_buf(cx))?;
        let len = plaintext.len().min(buf.remaining());
        buf.put_slice(&plaintext[..len]);
        Pin::new(&mut self.0).consume(len);
        self.0.get_mut().0.read_allowance = MAX_TLS_BUFFER_BYTES;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Tls {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// A bidirectional byte stream: TCP, TLS or a QUIC stream.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A handler that serves a stream until it closes.
pub(crate) type StreamHandler =
    Arc<dyn Fn(Box<dyn Io>, ConnectionContext) -> BoxFuture<'static, ()> + Send + Sync>;
