//! A stream reader that reads ahead to batch pipelined submissions.

use std::{
    future::poll_fn,
    io, iter,
    mem::MaybeUninit,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Buf as _, Bytes};
use heliograph_mosaic_wire::{HEADER_BYTES, MessageHeader, MosaicMessage};
use heliograph_server::{Io, MemoryReservation};
use tokio::io::{AsyncRead, ReadBuf, ReadHalf};

/// Size of the read-ahead buffer, which holds about a dozen 1 KB records.
const READ_AHEAD_BYTES: usize = 16 * 1024;

/// The read half of a client stream, with a read-ahead buffer for batching submissions.
pub(crate) struct StreamReader {
    stream: ReadHalf<Box<dyn Io>>,
    /// Bytes that were read from the stream in advance and have not been parsed yet.
    buffered: Bytes,
    /// Memory reserved for `buffered`, and for the submitted records that were last taken from that
    /// buffer.
    reservation: MemoryReservation,
    /// A read error to report once the buffered bytes have been consumed. It must be saved, because
    /// QUIC reports a stream reset only once.
    pending_error: Option<io::Error>,
}

impl StreamReader {
    pub(crate) fn new(stream: ReadHalf<Box<dyn Io>>, reservation: MemoryReservation) -> Self {
        Self { stream, buffered: Bytes::new(), reservation, pending_error: None }
    }

    /// Removes up to `limit` record submissions from the front of the read buffer, and returns
    /// their records. Stops at the first message that is not a complete submission or does not
    /// satisfy `predicate`. Never waits for more data.
    pub(crate) async fn take_ready_submissions(
        &mut self,
        limit: usize,
        predicate: fn(&Bytes) -> bool,
    ) -> Vec<Bytes> {
        if limit == 0 {
            return Vec::new();
        }
        poll_fn(|cx| {
            self.read_ahead(cx);
            Poll::Ready(())
        })
        .await;
        iter::from_fn(|| self.take_submission(predicate)).take(limit).collect()
    }

    /// Reads the bytes that have already arrived on the stream into the buffer, without waiting.
    /// Does nothing if too little memory is available. Submitted records are then processed one at
    /// a time.
    fn read_ahead(&mut self, cx: &mut Context<'_>) {
        if self.pending_error.is_some() || self.reservation.try_resize(READ_AHEAD_BYTES).is_err() {
            return;
        }
        let mut scratch = [MaybeUninit::uninit(); READ_AHEAD_BYTES];
        let mut read = ReadBuf::uninit(&mut scratch);
        read.put_slice(&self.buffered);
        while read.remaining() > 0 {
            let before = read.remaining();
            if let Poll::Ready(Err(error)) = Pin::new(&mut self.stream).poll_read(cx, &mut read) {
                self.pending_error = Some(error);
            }
            if read.remaining() == before {
                break;
            }
        }
        self.buffered = Bytes::copy_from_slice(read.filled());
        self.reservation.shrink(read.remaining());
    }

    fn take_submission(&mut self, predicate: fn(&Bytes) -> bool) -> Option<Bytes> {
        let header = MessageHeader::parse(*self.buffered.first_chunk()?);
        let end = HEADER_BYTES + header.body_len().ok()?;
        let body = (end <= self.buffered.len()).then(|| self.buffered.slice(HEADER_BYTES..end))?;
        let Ok(MosaicMessage::Submission(record)) = MosaicMessage::parse(header, body) else {
            return None;
        };
        predicate(&record).then(|| {
            self.buffered.advance(end);
            record
        })
    }
}

impl AsyncRead for StreamReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.buffered.is_empty() {
            self.buffered = Bytes::new();
            self.reservation.clear();
            return match self.pending_error.take() {
                Some(error) => Poll::Ready(Err(error)),
                None => Pin::new(&mut self.stream).poll_read(cx, buffer),
            };
        }
        let bytes = self.buffered.len().min(buffer.remaining());
        buffer.put_slice(&self.buffered.split_to(bytes));
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use heliograph_server::MemoryBudget;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

    use super::*;

    fn pipe(budget_bytes: usize) -> (DuplexStream, StreamReader) {
        let (client, server) = tokio::io::duplex(4 * READ_AHEAD_BYTES);
        let (stream, _) = tokio::io::split(Box::new(server) as Box<dyn Io>);
        (client, StreamReader::new(stream, MemoryBudget::standalone(budget_bytes).reservation()))
    }

    fn encode(messages: &[MosaicMessage]) -> BytesMut {
        let mut bytes = BytesMut::new();
        messages.iter().for_each(|message| message.encode(&mut bytes));
        bytes
    }

    #[tokio::test]
    async fn read_ahead_preserves_bytes_and_order_at_any_split() {
        let submission = |text: &'static str| MosaicMessage::Submission(text.into());
        let other = MosaicMessage::Unsubscribe([0; 2]);
        let encoded = encode(&[submission("one"), submission("two"), other, submission("three")]);
        for split in 0..=encoded.len() {
            let (mut client, mut reader) = pipe(1 << 20);
            client.write_all(&encoded[..split]).await.unwrap();
            let batch = reader.take_ready_submissions(9, |_| true).await;
            assert_eq!(batch, ["one", "two"][..(split / (HEADER_BYTES + 3)).min(2)]);
            client.write_all(&encoded[split..]).await.unwrap();
            drop(client);
            let mut rest = Vec::new();
            reader.read_to_end(&mut rest).await.unwrap();
            assert_eq!(rest, encoded[batch.len() * (HEADER_BYTES + 3)..]);
        }
    }

    #[tokio::test]
    async fn read_ahead_respects_limit_predicate_and_memory_budget() {
        let encoded =
            encode(&["a", "b", "c", "", "d"].map(|text| MosaicMessage::Submission(text.into())));
        for (budget_bytes, limit, expected) in [(1 << 20, 2, 2), (1 << 20, 9, 3), (0, 9, 0)] {
            let (mut client, mut reader) = pipe(budget_bytes);
            client.write_all(&encoded).await.unwrap();
            assert_eq!(
                reader.take_ready_submissions(limit, |record| !record.is_empty()).await.len(),
                expected
            );
        }
    }

    #[tokio::test]
    async fn reset_during_read_ahead_is_not_reported_as_eof() {
        struct ResetOnce(Option<io::Error>);
        impl AsyncRead for ResetOnce {
            fn poll_read(
                mut self: Pin<&mut Self>,
                _: &mut Context<'_>,
                _: &mut ReadBuf<'_>,
            ) -> Poll<io::Result<()>> {
                Poll::Ready(self.0.take().map_or(Ok(()), Err))
            }
        }
        let source = tokio::io::AsyncReadExt::chain(
            &b"some"[..],
            ResetOnce(Some(io::ErrorKind::ConnectionReset.into())),
        );
        let stream = tokio::io::join(source, tokio::io::sink());
        let (stream, _) = tokio::io::split(Box::new(stream) as Box<dyn Io>);
        let mut reader = StreamReader::new(stream, MemoryBudget::standalone(1 << 20).reservation());
        assert!(reader.take_ready_submissions(9, |_| true).await.is_empty());
        let mut rest = Vec::new();
        let error = reader.read_to_end(&mut rest).await.unwrap_err();
        assert_eq!((&rest[..], error.kind()), (&b"some"[..], io::ErrorKind::ConnectionReset));
    }
}
