//! HTTP response bodies, either buffered or streamed with backpressure.

use std::{
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures_util::{
    Stream, StreamExt as _,
    stream::{self, BoxStream},
};
use http_body_util::Full;
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::sleep_until;

use crate::{MemoryExhausted, MemoryReservation, Throttle, TrafficDirection};

/// A streamed response body failed. The connection is closed, so the client cannot mistake the
/// partial body for a complete one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("failed to read the rest of the response body")]
pub struct BodyError;

/// The body of an HTTP response.
pub struct ResponseBody(Kind);

enum Kind {
    Full(Full<Bytes>),
    Stream {
        /// Bytes left to send, or `None` if the length is unknown.
        remaining: Option<u64>,
        /// Maximum number of body bytes in memory at one time.
        max_buffered: usize,
        chunks: BoxStream<'static, Result<Bytes, BodyError>>,
    },
}

impl ResponseBody {
    /// Creates a streamed body with a total length of `bytes`.
    ///
    /// Chunks are polled as fast as the client reads them. `max_buffered` is the maximum number of
    /// bytes in memory at one time.
    pub fn from_chunks(
        bytes: u64,
        max_buffered: usize,
        chunks: impl Stream<Item = Result<Bytes, BodyError>> + Send + 'static,
    ) -> Self {
        Self(Kind::Stream { remaining: Some(bytes), max_buffered, chunks: chunks.boxed() })
    }

    /// Creates a streamed body of unknown length. The caller must account for the memory of the
    /// chunks.
    pub fn from_stream(
        chunks: impl Stream<Item = Result<Bytes, BodyError>> + Send + 'static,
    ) -> Self {
        Self(Kind::Stream { remaining: None, max_buffered: 0, chunks: chunks.boxed() })
    }

    /// Limits the body's send rate with `throttle`.
    pub(crate) fn throttled(self, throttle: Arc<dyn Throttle>) -> Self {
        let (remaining, max_buffered, chunks) = match self.0 {
            Kind::Full(full) => {
                let full = full.into_inner().unwrap_or_default();
                let bytes = full.len();
                (Some(bytes as u64), bytes, stream::iter([Ok(full)]).boxed())
            }
            Kind::Stream { remaining, max_buffered, chunks } => (remaining, max_buffered, chunks),
        };
        let next = move |(mut chunks, mut pending): (BoxStream<'static, _>, Bytes)| {
            let throttle = Arc::clone(&throttle);
            async move {
                while pending.is_empty() {
                    match chunks.next().await? {
                        Ok(chunk) => pending = chunk,
                        Err(error) => return Some((Err(error), (chunks, pending))),
                    }
                }
                let available = loop {
                    match throttle.available(TrafficDirection::Outbound) {
                        Ok(available) => break available,
                        Err(until) => sleep_until(until).await,
                    }
                };
                let part = pending.split_to(pending.len().min(available));
                throttle.consume(TrafficDirection::Outbound, part.len());
                Some((Ok(part), (chunks, pending)))
            }
        };
        let chunks = stream::unfold((chunks, Bytes::new()), next).boxed();
        Self(Kind::Stream { remaining, max_buffered, chunks })
    }

    /// Charges the body's buffered bytes to `reservation` until they have been sent.
    pub(crate) fn with_reservation(
        self,
        mut reservation: MemoryReservation,
    ) -> Result<Self, MemoryExhausted> {
        let bytes = match &self.0 {
            Kind::Full(_) => self.size_hint().lower(),
            Kind::Stream { remaining, max_buffered, .. } => {
                remaining.unwrap_or(u64::MAX).min(*max_buffered as u64)
            }
        };
        reservation.try_resize(usize::try_from(bytes).unwrap_or(usize::MAX))?;
        if reservation.is_untracked() {
            return Ok(self);
        }
        let reservation = Arc::new(reservation);
        let attach = move |bytes| {
            Bytes::from_owner(ReservedBytes { bytes, _reservation: Arc::clone(&reservation) })
        };
        Ok(match self.0 {
            Kind::Full(full) => full.into_inner().map(attach).unwrap_or_default().into(),
            Kind::Stream { remaining, max_buffered, chunks } => {
                let chunks = chunks.map(move |chunk| chunk.map(&attach)).boxed();
                Self(Kind::Stream { remaining, max_buffered, chunks })
            }
        })
    }
}

struct ReservedBytes {
    bytes: Bytes,
    _reservation: Arc<MemoryReservation>,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl From<Bytes> for ResponseBody {
    fn from(full: Bytes) -> Self {
        Self(Kind::Full(Full::new(full)))
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let (remaining, chunks) = match &mut self.0 {
            Kind::Full(full) => {
                let infallible = |error: Infallible| match error {};
                return Pin::new(full).poll_frame(cx).map_err(infallible);
            }
            Kind::Stream { remaining: Some(0), .. } => return Poll::Ready(None),
            Kind::Stream { remaining, chunks, .. } => (remaining, chunks),
        };
        let chunk = match ready!(chunks.poll_next_unpin(cx)) {
            None if remaining.is_none() => return Poll::Ready(None),
            chunk => chunk.unwrap_or(Err(BodyError)),
        };
        Poll::Ready(Some(chunk.and_then(|chunk| {
            if let Some(remaining) = remaining {
                *remaining = remaining.checked_sub(chunk.len() as u64).ok_or(BodyError)?;
            }
            Ok(Frame::data(chunk))
        })))
    }

    fn is_end_stream(&self) -> bool {
        match &self.0 {
            Kind::Full(full) => full.is_end_stream(),
            Kind::Stream { remaining, .. } => *remaining == Some(0),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.0 {
            Kind::Full(full) => full.size_hint(),
            Kind::Stream { remaining, .. } => {
                remaining.map_or_else(SizeHint::default, SizeHint::with_exact)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;
    use crate::MemoryBudget;

    const MIB: usize = 1 << 20;

    fn full(bytes: usize) -> ResponseBody {
        Bytes::from(vec![b'x'; bytes]).into()
    }

    async fn collected_len(body: ResponseBody) -> Result<usize, BodyError> {
        body.collect().await.map(|collected| collected.to_bytes().len())
    }

    #[tokio::test]
    async fn large_body_holds_memory_until_dropped() {
        let budget = MemoryBudget::standalone(8 * MIB);
        let body = || full(3 * MIB);
        let first = body().with_reservation(budget.reservation()).unwrap();
        let second = body().with_reservation(budget.reservation());
        assert!(body().with_reservation(budget.reservation()).is_err());
        assert!(full(100).with_reservation(budget.reservation()).is_ok());
        drop(second);
        let bytes = first.collect().await.unwrap().to_bytes();
        assert_eq!((bytes.len(), bytes[7]), (3 * MIB, b'x'));
        assert!(full(6 * MIB).with_reservation(budget.reservation()).is_err());
        drop(bytes);
        assert!(full(6 * MIB).with_reservation(budget.reservation()).is_ok());
    }

    #[tokio::test]
    async fn streamed_body_reserves_only_buffered_bytes() {
        let budget = MemoryBudget::standalone(8 * MIB);
        let chunks = stream::iter((0..64).map(|_| Ok(Bytes::from(vec![7; MIB]))));
        let body = ResponseBody::from_chunks(64 << 20, 2 * MIB, chunks)
            .with_reservation(budget.reservation())
            .unwrap();
        assert_eq!(body.size_hint().exact(), Some(64 << 20));
        assert!(budget.reservation().try_resize(6 * MIB).is_ok());
        assert!(budget.reservation().try_resize(7 * MIB).is_err());
        assert_eq!(collected_len(body).await, Ok(64 * MIB));
        assert!(budget.reservation().try_resize(8 * MIB).is_ok());
    }

    #[tokio::test]
    async fn stream_with_wrong_length_or_error_fails() {
        let chunks = |bytes, chunks: Vec<Result<Bytes, BodyError>>| {
            ResponseBody::from_chunks(bytes, MIB, stream::iter(chunks))
        };
        let chunk = || Ok(Bytes::from_static(b"abc"));
        assert_eq!(collected_len(chunks(6, vec![chunk(), chunk()])).await, Ok(6));
        for invalid in
            [vec![chunk()], vec![chunk(), Err(BodyError)], vec![chunk(), chunk(), chunk()]]
        {
            assert_eq!(collected_len(chunks(7, invalid)).await, Err(BodyError));
        }
        assert_eq!(collected_len(chunks(0, Vec::new())).await, Ok(0));
    }
}
