//! A stream wrapper that fails a write if the peer stops reading. It also charges the bytes of
//! unanswered requests to the client memory budget.

use std::{
    future::Future,
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Sleep, sleep},
};

use crate::limits::memory::{MemoryExhausted, MemoryReservation};

/// A stream whose writes fail with `TimedOut` if the peer stops reading. The timer exists only
/// while a write is pending.
///
/// Bytes read since the last write belong to a request in progress and are charged to the memory
/// budget. Reads fail with [`MemoryExhausted`] if the budget is exhausted.
#[derive(Debug)]
pub(crate) struct WriteTimeoutStream<T> {
    stream: T,
    timeout: Duration,
    stall_timer: Option<Pin<Box<Sleep>>>,
    request_memory: Arc<Mutex<MemoryReservation>>,
}

impl<T> WriteTimeoutStream<T> {
    pub(crate) fn new(
        stream: T,
        timeout: Duration,
        request_memory: Arc<Mutex<MemoryReservation>>,
    ) -> Self {
        Self { stream, timeout, stall_timer: None, request_memory }
    }

    pub(crate) fn into_inner(self) -> T {
        self.stream
    }

    fn on_write(
        &mut self,
        cx: &mut Context<'_>,
        poll: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if poll.is_ready() {
            self.request_memory.lock().clear();
        }
        self.poll_timeout(cx, poll)
    }

    fn poll_timeout<R>(
        &mut self,
        cx: &mut Context<'_>,
        poll: Poll<io::Result<R>>,
    ) -> Poll<io::Result<R>> {
        if poll.is_ready() {
            self.stall_timer = None;
            return poll;
        }
        let timeout = self.timeout;
        let timer = self.stall_timer.get_or_insert_with(|| Box::pin(sleep(timeout)));
        ready!(timer.as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for WriteTimeoutStream<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buf.filled().len();
        ready!(Pin::new(&mut this.stream).poll_read(cx, buf))?;
        let read = buf.filled().len() - before;
        Poll::Ready(this.request_memory.lock().try_grow(read).map_err(io::Error::other))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for WriteTimeoutStream<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let poll = Pin::new(&mut this.stream).poll_write(cx, bytes);
        this.on_write(cx, poll)
    }

    /// Vectored writes let large responses be sent without copying, and freed as soon as they are
    /// written.
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let poll = Pin::new(&mut this.stream).poll_write_vectored(cx, bufs);
        this.on_write(cx, poll)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let poll = Pin::new(&mut this.stream).poll_flush(cx);
        this.poll_timeout(cx, poll)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let poll = Pin::new(&mut this.stream).poll_shutdown(cx);
        this.poll_timeout(cx, poll)
    }
}

/// Returns `true` if the error or one of its sources is [`MemoryExhausted`].
pub(crate) fn is_memory_exhausted(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut next = Some(error);
    while let Some(error) = next {
        let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        if error.is::<MemoryExhausted>() || inner.is_some_and(|inner| inner.is::<MemoryExhausted>())
        {
            return true;
        }
        next = error.source();
    }
    false
}
