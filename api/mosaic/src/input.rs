//! What comes in on a stream, with a look at what has come behind a submission.

use std::{
    future::poll_fn,
    io, iter,
    mem::MaybeUninit,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Buf as _, Bytes};
use heliograph_mosaic_wire::{HEAD_BYTES, Head, Message};
use heliograph_server::{Claim, Io};
use tokio::io::{AsyncRead, ReadBuf, ReadHalf};

/// How far it looks: a dozen records of a kilobyte.
const AHEAD_BYTES: usize = 16 * 1024;

/// See the module.
pub(crate) struct Input {
    stream: ReadHalf<Box<dyn Io>>,
    /// What was looked at and is yet to be read.
    ahead: Bytes,
    /// For that, and for the submissions that were last taken from it.
    claim: Claim,
    /// What came behind that. QUIC tells only once that a stream was reset.
    failed: Option<io::Error>,
}

impl Input {
    pub(crate) fn new(stream: ReadHalf<Box<dyn Io>>, claim: Claim) -> Self {
        Self { stream, ahead: Bytes::new(), claim, failed: None }
    }

    /// The records of at most so many submissions that are next, have come whole, and are `wanted`. It waits for none.
    pub(crate) async fn submissions(
        &mut self,
        most: usize,
        wanted: fn(&Bytes) -> bool,
    ) -> Vec<Bytes> {
        if most == 0 {
            return Vec::new();
        }
        poll_fn(|cx| {
            self.look_ahead(cx);
            Poll::Ready(())
        })
        .await;
        iter::from_fn(|| self.submission(wanted)).take(most).collect()
    }

    /// While memory is short it does not: then they come one by one.
    fn look_ahead(&mut self, cx: &mut Context<'_>) {
        if self.failed.is_some() || self.claim.hold(AHEAD_BYTES).is_err() {
            return;
        }
        let mut room = [MaybeUninit::uninit(); AHEAD_BYTES];
        let mut read = ReadBuf::uninit(&mut room);
        read.put_slice(&self.ahead);
        while read.remaining() > 0 {
            let before = read.remaining();
            if let Poll::Ready(Err(error)) = Pin::new(&mut self.stream).poll_read(cx, &mut read) {
                self.failed = Some(error);
            }
            if read.remaining() == before {
                break;
            }
        }
        self.ahead = Bytes::copy_from_slice(read.filled());
        self.claim.shrink(read.remaining());
    }

    fn submission(&mut self, wanted: fn(&Bytes) -> bool) -> Option<Bytes> {
        let head = Head::read(*self.ahead.first_chunk()?);
        let end = HEAD_BYTES + head.body_bytes().ok()?;
        let body = (end <= self.ahead.len()).then(|| self.ahead.slice(HEAD_BYTES..end))?;
        let Ok(Message::Submission(record)) = Message::read(head, body) else { return None };
        wanted(&record).then(|| {
            self.ahead.advance(end);
            record
        })
    }
}

impl AsyncRead for Input {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.ahead.is_empty() {
            self.ahead = Bytes::new();
            self.claim.clear();
            return match self.failed.take() {
                Some(error) => Poll::Ready(Err(error)),
                None => Pin::new(&mut self.stream).poll_read(cx, buffer),
            };
        }
        let bytes = self.ahead.len().min(buffer.remaining());
        buffer.put_slice(&self.ahead.split_to(bytes));
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use heliograph_server::Budget;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

    use super::*;

    fn pipe(budget_bytes: usize) -> (DuplexStream, Input) {
        let (client, server) = tokio::io::duplex(4 * AHEAD_BYTES);
        let (stream, _) = tokio::io::split(Box::new(server) as Box<dyn Io>);
        (client, Input::new(stream, Budget::alone(budget_bytes).claim()))
    }

    fn written(messages: &[Message]) -> BytesMut {
        let mut bytes = BytesMut::new();
        messages.iter().for_each(|message| message.write(&mut bytes));
        bytes
    }

    #[tokio::test]
    async fn wherever_what_has_come_ends_nothing_is_lost_or_overtaken() {
        let submission = |text: &'static str| Message::Submission(text.into());
        let other = Message::Unsubscribe([0; 2]);
        let all = written(&[submission("one"), submission("two"), other, submission("three")]);
        for cut in 0..=all.len() {
            let (mut client, mut input) = pipe(1 << 20);
            client.write_all(&all[..cut]).await.unwrap();
            let taken = input.submissions(9, |_| true).await;
            assert_eq!(taken, ["one", "two"][..(cut / (HEAD_BYTES + 3)).min(2)]);
            client.write_all(&all[cut..]).await.unwrap();
            drop(client);
            let mut rest = Vec::new();
            input.read_to_end(&mut rest).await.unwrap();
            assert_eq!(rest, all[taken.len() * (HEAD_BYTES + 3)..]);
        }
    }

    #[tokio::test]
    async fn no_more_are_taken_than_are_wanted_and_without_memory_none() {
        let all = written(&["a", "b", "c", "", "d"].map(|text| Message::Submission(text.into())));
        for (budget_bytes, most, taken) in [(1 << 20, 2, 2), (1 << 20, 9, 3), (0, 9, 0)] {
            let (mut client, mut input) = pipe(budget_bytes);
            client.write_all(&all).await.unwrap();
            assert_eq!(input.submissions(most, |record| !record.is_empty()).await.len(), taken);
        }
    }

    #[tokio::test]
    async fn a_reset_that_is_told_once_is_not_taken_for_an_end() {
        struct Reset(Option<io::Error>);
        impl AsyncRead for Reset {
            fn poll_read(
                mut self: Pin<&mut Self>,
                _: &mut Context<'_>,
                _: &mut ReadBuf<'_>,
            ) -> Poll<io::Result<()>> {
                Poll::Ready(self.0.take().map_or(Ok(()), Err))
            }
        }
        let told = tokio::io::AsyncReadExt::chain(
            &b"some"[..],
            Reset(Some(io::ErrorKind::ConnectionReset.into())),
        );
        let stream = tokio::io::join(told, tokio::io::sink());
        let (stream, _) = tokio::io::split(Box::new(stream) as Box<dyn Io>);
        let mut input = Input::new(stream, Budget::alone(1 << 20).claim());
        assert!(input.submissions(9, |_| true).await.is_empty());
        let mut rest = Vec::new();
        let end = input.read_to_end(&mut rest).await.unwrap_err();
        assert_eq!((&rest[..], end.kind()), (&b"some"[..], io::ErrorKind::ConnectionReset));
    }
}
