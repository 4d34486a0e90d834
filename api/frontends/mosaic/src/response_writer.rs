//! Writes responses to a client stream.

use std::{io, slice, time::Duration};

use bytes::BytesMut;
use heliograph_cluster_api::{
    entities::EntityId,
    model::{Blob, CHUNK_BYTES},
};
use heliograph_mosaic_wire::{MessageHeader, MosaicMessage, QueryId, Record, ResultCode};
use heliograph_server::{Io, MemoryReservation};
use metrics::counter;
use tokio::{
    io::{AsyncWriteExt as _, WriteHalf},
    sync::Mutex as AsyncMutex,
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use crate::{
    cluster::Cluster, connected_client::Client, error::MosaicError, metrics::RECORDS_SENT,
    read_access::ReaderContext, stores::Stores,
};

/// Maximum number of bytes per read or write.
pub(crate) const READ_BYTES: usize = 16 * 1024;
/// Length of a blob's hash, in bytes.
pub(crate) const HASH_BYTES: usize = 32;

/// The write half of a stream, shared by subscriptions and request handlers.
///
/// Writes are not cancel-safe: dropping a write future can leave a partial message, which corrupts
/// the stream.
pub(crate) struct StreamWriter {
    stream: AsyncMutex<WriteHalf<Box<dyn Io>>>,
    /// A token that is cancelled when a write fails and the stream becomes unusable.
    pub(crate) broken: CancellationToken,
    /// Timeout for reading or writing one chunk.
    pub(crate) io_timeout: Duration,
}

impl StreamWriter {
    pub(crate) fn new(stream: WriteHalf<Box<dyn Io>>, io_timeout: Duration) -> Self {
        Self { stream: AsyncMutex::new(stream), broken: CancellationToken::new(), io_timeout }
    }

    /// Closes the sending side of the stream.
    pub(crate) async fn shutdown(&self) -> io::Result<()> {
        timeout(self.io_timeout, self.stream.lock().await.shutdown()).await?
    }

    /// Writes a message, waiting if the client reads slowly.
    pub(crate) async fn send(&self, message: &MosaicMessage) -> io::Result<()> {
        self.write(None, slice::from_ref(message)).await
    }

    /// Writes several messages with a single flush.
    pub(crate) async fn send_all(&self, messages: &[MosaicMessage]) -> io::Result<()> {
        self.write(None, messages).await
    }

    async fn write(
        &self,
        cancel: Option<&CancellationToken>,
        messages: &[MosaicMessage],
    ) -> io::Result<()> {
        let mut bytes = BytesMut::new();
        messages.iter().for_each(|message| message.encode(&mut bytes));
        let mut stream = self.stream.lock().await;
        if cancel.is_some_and(CancellationToken::is_cancelled) {
            return Ok(());
        }
        self.write_bytes(&mut stream, &bytes).await
    }

    /// Writes and flushes `bytes`. Every write goes through this function, so that a client that
    /// does not read cannot hold a stream.
    async fn write_bytes(
        &self,
        stream: &mut WriteHalf<Box<dyn Io>>,
        bytes: &[u8],
    ) -> io::Result<()> {
        if self.broken.is_cancelled() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        let write_all = async {
            for chunk in bytes.chunks(READ_BYTES) {
                timeout(self.io_timeout, stream.write_all(chunk)).await??;
            }
            timeout(self.io_timeout, stream.flush()).await?
        };
        write_all.await.inspect_err(|_| self.broken.cancel())
    }

    /// Streams a blob to the client. Other writes to the stream wait until the blob is complete.
    pub(crate) async fn send_blob(
        &self,
        cluster: &Cluster,
        hash: &[u8; HASH_BYTES],
        (entity, blob): (&EntityId, &Blob),
        reservation: &mut MemoryReservation,
    ) -> io::Result<()> {
        let mut stream = self.stream.lock().await;
        let write_all = async {
            let bytes = usize::try_from(blob.bytes).map_err(io::Error::other)?;
            let header = [&MessageHeader::for_blob_result(bytes)[..], hash].concat();
            self.write_bytes(&mut stream, &header).await?;
            let mut offset = 0;
            while offset < blob.bytes {
                reservation.try_resize(CHUNK_BYTES).map_err(io::Error::other)?;
                let chunk =
                    cluster.blobs.read(entity, blob, offset..blob.bytes, cluster.deadline());
                let chunk = chunk.await.map_err(io::Error::other)?;
                offset += chunk.len() as u64;
                self.write_bytes(&mut stream, &chunk).await?;
            }
            Ok(())
        };
        // Close the stream after a partial blob, so that the client retries the download.
        write_all.await.inspect_err(|_| self.broken.cancel())
    }

    /// Sends `QueryClosed` with the result code of a finished query.
    pub(crate) async fn close_query(
        &self,
        query_id: QueryId,
        result: Result<ResultCode, MosaicError>,
    ) -> io::Result<()> {
        let outcome = match result {
            Ok(outcome) => outcome,
            Err(MosaicError::Disconnected(error)) => return Err(error),
            Err(MosaicError::FilterTooBroad) => ResultCode::TOO_OPEN,
            Err(MosaicError::InvalidCursor) => ResultCode::INVALID,
            Err(error) => error.into(),
        };
        self.send(&MosaicMessage::QueryClosed(query_id, outcome)).await
    }
}

/// A running `Get`, `Query` or `Subscribe` request, and the stream that carries its responses.
#[derive(Clone, Copy)]
pub(crate) struct RunningQuery<'a> {
    pub(crate) stores: &'a Stores,
    pub(crate) client: &'a Client,
    pub(crate) writer: &'a StreamWriter,
    pub(crate) id: QueryId,
    /// A token that is cancelled when a subscription ends.
    pub(crate) cancel: &'a CancellationToken,
}

impl<'a> RunningQuery<'a> {
    /// Returns a new context for access checks. See [`Client::reader`].
    pub(crate) fn reader(&self) -> ReaderContext<'a> {
        self.client.reader(self.stores)
    }

    /// Writes a message unless the request has been cancelled. A subscription therefore never sends
    /// a message after the `QueryClosed` message that ends the subscription.
    pub(crate) async fn send(&self, message: MosaicMessage) -> io::Result<()> {
        self.writer.write(Some(self.cancel), &[message]).await
    }

    /// Writes a record that has passed the access check. `reservation` accounts for its memory
    /// during the write.
    pub(crate) async fn send_record(
        &self,
        record: &Record,
        reservation: &mut MemoryReservation,
    ) -> Result<(), MosaicError> {
        reservation.try_resize(2 * record.bytes().len())?;
        let result = self.send(MosaicMessage::Record(self.id, record.bytes().clone())).await;
        reservation.clear();
        counter!(RECORDS_SENT).increment(1);
        Ok(result?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn write_to_a_client_that_does_not_read_breaks_the_stream() {
        let (server, _client) = tokio::io::duplex(1);
        let (_, half) = tokio::io::split(Box::new(server) as Box<dyn Io>);
        let writer = StreamWriter::new(half, Duration::from_secs(1));
        for expected in [io::ErrorKind::TimedOut, io::ErrorKind::BrokenPipe] {
            let result = writer.write_bytes(&mut *writer.stream.lock().await, &[0; 2]).await;
            assert_eq!(result.unwrap_err().kind(), expected);
        }
    }
}
