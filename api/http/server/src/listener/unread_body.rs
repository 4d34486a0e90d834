//! Deals with the part of a request that its handler did not read.
//!
//! Closing a socket that has unread input resets the connection, and the client then sees a broken
//! pipe instead of the response (RFC 9112, section 9.6).

use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use heliograph_websocket::with_read_buffer;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, Incoming};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWriteExt as _, ReadBuf},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::connection::stream::Stream;

/// Maximum size of an unread body that is discarded to keep the connection open. Reading this much
/// costs less than a new TLS handshake.
const MAX_DISCARD_BYTES: u64 = 64 * 1024;
/// Maximum time to wait for such a body. Many clients send it in a separate packet after the head.
const DISCARD_TIMEOUT: Duration = Duration::from_millis(250);
/// Maximum time to keep reading a rejected upload. Enough for 4 MB at 600 kbit/s.
const LINGER_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum pause in a rejected upload. Enough for a few retransmissions on a mobile network.
const LINGER_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for which a rejected upload delays a shutdown.
const LINGER_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum bytes to read and discard after an upload has been rejected. A user might plausibly try
/// to upload 100 MB, and this limit is twice that size.
const MAX_LINGER_BYTES: usize = 200 * 1024 * 1024;

/// A request body that the listener can still read after the handler has dropped its clone. It
/// holds `None` once the body has been read to its end.
#[derive(Clone)]
pub(crate) struct SharedBody(Arc<Mutex<Option<Incoming>>>);

impl SharedBody {
    pub(crate) fn new(body: Incoming) -> Self {
        Self(Arc::new(Mutex::new((!body.is_end_stream()).then_some(body))))
    }

    /// Discards the rest of the body if it is small and arrives soon. Returns `true` if the
    /// connection can then carry another request.
    pub(crate) async fn discard(mut self) -> bool {
        if self.0.lock().as_ref().is_some_and(|body| body.size_hint().lower() > MAX_DISCARD_BYTES) {
            return false;
        }
        let discard = async {
            let mut bytes = 0;
            while bytes <= MAX_DISCARD_BYTES {
                match self.frame().await {
                    None => return true,
                    Some(Ok(frame)) => bytes += frame.data_ref().map_or(0, Bytes::len) as u64,
                    Some(Err(_)) => break,
                }
            }
            false
        };
        timeout(DISCARD_TIMEOUT, discard).await.unwrap_or(false)
    }
}

impl Body for SharedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let mut body = self.0.lock();
        let poll = body.as_mut().map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(cx));
        if let Poll::Ready(None) = poll {
            *body = None;
        }
        poll
    }

    fn is_end_stream(&self) -> bool {
        self.0.lock().is_none()
    }
}

/// Closes the sending side, then discards input until the client closes its side, a limit is
/// reached, or `evicted` completes because other clients need the connection's slot.
pub(crate) async fn linger(
    mut stream: Stream,
    shutdown: CancellationToken,
    evicted: impl Future<Output = ()>,
) {
    let discard = async {
        // hyper has usually done this already, so an error means nothing.
        let _ = stream.shutdown().await;
        let mut discard_some = |cx: &mut Context<'_>| {
            with_read_buffer(|buffer| {
                let mut read = ReadBuf::new(buffer);
                let poll = Pin::new(&mut stream).poll_read(cx, &mut read);
                poll.map_ok(|()| read.filled().len())
            })
        };
        let mut bytes = 0;
        while bytes < MAX_LINGER_BYTES {
            match timeout(LINGER_IDLE_TIMEOUT, poll_fn(&mut discard_some)).await {
                Ok(Ok(read)) if read > 0 => bytes += read,
                _ => break,
            }
        }
    };
    let stop = async {
        shutdown.cancelled().await;
        sleep(LINGER_SHUTDOWN_TIMEOUT).await;
    };
    tokio::select! {
        _ = timeout(LINGER_TIMEOUT, discard) => {}
        () = stop => {}
        () = evicted => {}
    }
}
