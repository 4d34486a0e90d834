//! Reads Mosaic requests from a stream and writes the responses to the same stream.

use std::{collections::HashMap, io, pin::pin, slice, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use heliograph_cluster_api::{
    entities::EntityId,
    model::{Blob, CHUNK_BYTES},
};
use heliograph_mosaic_wire::{
    Filter, HEADER_BYTES, MessageHeader, MosaicMessage, QueryId, Record, ResultCode, VERSION,
};
use heliograph_server::{Io, MemoryReservation};
use metrics::counter;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, WriteHalf},
    sync::Mutex as AsyncMutex,
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    metrics::RECORDS_SENT,
    net::{connection::Client, reader::StreamReader},
    records::store::MosaicError,
    requests::{submit::is_batchable, subscribe::Subscriber},
    state::MosaicState,
};

/// Length of a blob's hash, in bytes.
const HASH_BYTES: usize = 32;
/// Time after which a silent single-stream client without subscriptions is disconnected.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// Maximum number of bytes per read or write.
const READ_BYTES: usize = 16 * 1024;

/// The result of reading the next message from a stream.
enum Incoming {
    Message(MosaicMessage),
    /// A blob submission of this many bytes. The hash and the content have not been read yet.
    Blob(usize),
    /// A message of an unknown type.
    UnknownType,
    /// A query that cannot be parsed.
    InvalidQuery(QueryId),
    /// Bytes that are not a valid Mosaic message.
    Malformed,
}

/// The write half of a stream, shared by subscriptions and request handlers.
///
/// Writes are not cancel-safe: dropping a write future can leave a partial message, which corrupts
/// the stream.
pub(crate) struct StreamWriter {
    stream: AsyncMutex<WriteHalf<Box<dyn Io>>>,
    /// A token that is cancelled when a write fails and the stream becomes unusable.
    broken: CancellationToken,
    /// Timeout for reading or writing one chunk.
    io_timeout: Duration,
}

impl StreamWriter {
    /// Writes a message, waiting if the client reads slowly.
    pub(crate) async fn send(&self, message: &MosaicMessage) -> io::Result<()> {
        self.send_unless_cancelled(&CancellationToken::new(), message).await
    }

    /// Writes several messages with a single flush.
    async fn send_all(&self, messages: &[MosaicMessage]) -> io::Result<()> {
        self.write(&CancellationToken::new(), messages).await
    }

    /// Writes a message unless `cancel` has been cancelled. This ensures that no message of a
    /// subscription follows its `QueryClosed`.
    pub(crate) async fn send_unless_cancelled(
        &self,
        cancel: &CancellationToken,
        message: &MosaicMessage,
    ) -> io::Result<()> {
        self.write(cancel, slice::from_ref(message)).await
    }

    async fn write(
        &self,
        cancel: &CancellationToken,
        messages: &[MosaicMessage],
    ) -> io::Result<()> {
        let mut bytes = BytesMut::new();
        messages.iter().for_each(|message| message.encode(&mut bytes));
        let mut stream = self.stream.lock().await;
        if cancel.is_cancelled() {
            return Ok(());
        }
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
    async fn send_blob(
        &self,
        state: &MosaicState,
        hash: &[u8; HASH_BYTES],
        (entity, blob): (&EntityId, &Blob),
        reservation: &mut MemoryReservation,
    ) -> io::Result<()> {
        let mut stream = self.stream.lock().await;
        let write_all = async {
            let bytes = usize::try_from(blob.bytes).map_err(io::Error::other)?;
            stream.write_all(&[&MessageHeader::for_blob_result(bytes)[..], hash].concat()).await?;
            let mut offset = 0;
            while offset < blob.bytes {
                reservation.try_resize(CHUNK_BYTES).map_err(io::Error::other)?;
                let chunk =
                    state.blobs.read(entity, blob, offset..blob.bytes, state.deadline()).await;
                let chunk = chunk.map_err(io::Error::other)?;
                offset += chunk.len() as u64;
                for part in chunk.chunks(READ_BYTES) {
                    timeout(self.io_timeout, stream.write_all(part)).await??;
                }
            }
            timeout(self.io_timeout, stream.flush()).await?
        };
        // Close the stream after a partial blob, so that the client retries the download.
        write_all.await.inspect_err(|_| self.broken.cancel())
    }

    /// Sends `QueryClosed` with the result code of a finished query.
    async fn close_query(
        &self,
        query_id: QueryId,
        result: Result<ResultCode, MosaicError>,
    ) -> io::Result<()> {
        let outcome = match result {
            Ok(outcome) => outcome,
            Err(MosaicError::Disconnected(error)) => return Err(error),
            Err(MosaicError::FilterTooBroad) => ResultCode::TOO_OPEN,
            Err(MosaicError::RateLimited) => ResultCode::TOO_FAST,
            Err(error) => {
                tracing::debug!(%error, "failed to read records for query");
                ResultCode::TEMPORARY_ERROR
            }
        };
        self.send(&MosaicMessage::QueryClosed(query_id, outcome)).await
    }

    /// Writes a record that has passed the access check. `reservation` accounts for its memory
    /// during the write.
    pub(crate) async fn send_record(
        &self,
        query_id: QueryId,
        record: &Record,
        reservation: &mut MemoryReservation,
    ) -> Result<(), MosaicError> {
        self.send_record_unless_cancelled(query_id, record, reservation, &CancellationToken::new())
            .await
    }

    /// Writes a record for a subscription, unless `cancel` has been cancelled.
    pub(crate) async fn send_record_unless_cancelled(
        &self,
        query_id: QueryId,
        record: &Record,
        reservation: &mut MemoryReservation,
        cancel: &CancellationToken,
    ) -> Result<(), MosaicError> {
        reservation.try_resize(2 * record.bytes().len())?;
        let message = MosaicMessage::Record(query_id, record.bytes().clone());
        let result = self.send_unless_cancelled(cancel, &message).await;
        reservation.clear();
        counter!(RECORDS_SENT).increment(1);
        Ok(result?)
    }
}

/// Serves a stream until the client closes it or the node drains. `io_timeout` applies to each
/// chunk of a message.
pub(crate) async fn serve(
    stream: Box<dyn Io>,
    client: Arc<Client>,
    state: Arc<MosaicState>,
    io_timeout: Duration,
) {
    let (read_half, write_half) = tokio::io::split(stream);
    let (stream, broken) = (AsyncMutex::new(write_half), CancellationToken::new());
    let writer = Arc::new(StreamWriter { stream, broken, io_timeout });
    let mut session = StreamSession {
        reservation: client.budget.reservation(),
        reader: StreamReader::new(read_half, client.budget.reservation()),
        writer: Arc::clone(&writer),
        client,
        state,
        subscriptions: Arc::default(),
        subscription_tasks: JoinSet::new(),
    };
    // Ignore I/O errors, because they cannot be reported on a broken stream.
    let _ = session.run().await;
    session.cancel_subscriptions().await;
    let _ = writer.stream.lock().await.shutdown().await;
}

struct StreamSession {
    client: Arc<Client>,
    state: Arc<MosaicState>,
    reader: StreamReader,
    writer: Arc<StreamWriter>,
    /// Memory reserved for the request that is being processed.
    reservation: MemoryReservation,
    /// The cancellation token of each active subscription.
    subscriptions: Arc<Mutex<HashMap<QueryId, CancellationToken>>>,
    subscription_tasks: JoinSet<()>,
}

impl StreamSession {
    async fn run(&mut self) -> io::Result<()> {
        let (draining, broken) = (self.client.draining.clone(), self.writer.broken.clone());
        loop {
            let incoming = tokio::select! {
                biased; // Do not read new requests while draining.
                () = draining.cancelled() => {
                    return self.writer.send(&MosaicMessage::Closing(ResultCode::SHUTTING_DOWN)).await;
                }
                () = broken.cancelled() => return Ok(()),
                incoming = self.read_message() => incoming,
            };
            let message = match incoming {
                Ok(Incoming::Message(message)) => message,
                Ok(Incoming::Blob(bytes)) => {
                    self.receive_blob(bytes).await?;
                    self.reservation.clear();
                    continue;
                }
                Ok(Incoming::InvalidQuery(query_id)) => {
                    self.writer
                        .send(&MosaicMessage::QueryClosed(query_id, ResultCode::INVALID))
                        .await?;
                    continue;
                }
                Ok(Incoming::UnknownType) => {
                    return self.writer.send(&MosaicMessage::Unrecognized).await;
                }
                Ok(Incoming::Malformed) => {
                    return self.writer.send(&MosaicMessage::Closing(ResultCode::INVALID)).await;
                }
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    if self.client.is_single_stream {
                        return Ok(());
                    }
                    return self.serve_half_closed(&draining).await;
                }
                Err(error) => return Err(error),
            };
            let keep_open = self.handle_message(message).await?;
            self.reservation.clear();
            if !keep_open {
                return Ok(());
            }
        }
    }

    /// Keeps serving subscriptions after the client has closed its sending side of the stream.
    async fn serve_half_closed(&mut self, draining: &CancellationToken) -> io::Result<()> {
        let all_finished = async { while self.subscription_tasks.join_next().await.is_some() {} };
        tokio::select! {
            biased; // Draining takes priority, so that the client receives the shutdown notice.
            () = draining.cancelled() => {}
            () = self.writer.broken.cancelled() => return Ok(()),
            () = all_finished => return Ok(()),
        }
        self.writer.send(&MosaicMessage::Closing(ResultCode::SHUTTING_DOWN)).await
    }

    /// Cancels all subscriptions and waits for them to finish their current writes.
    async fn cancel_subscriptions(&mut self) {
        for cancel in self.subscriptions.lock().values() {
            cancel.cancel();
        }
        while self.subscription_tasks.join_next().await.is_some() {}
    }

    async fn read_message(&mut self) -> io::Result<Incoming> {
        let mut header = [0; HEADER_BYTES];
        let mut read_header = pin!(self.reader.read_exact(&mut header));
        loop {
            // Subscribers may stay silent indefinitely. QUIC streams do not time out here, because
            // QUIC limits the number of open streams.
            let can_time_out = self.client.is_single_stream && self.subscription_tasks.is_empty();
            tokio::select! {
                biased; // Prefer data that has already arrived over the idle timeout.
                result = &mut read_header => {
                    result?;
                    break;
                }
                Some(_) = self.subscription_tasks.join_next() => {}
                () = sleep(IDLE_TIMEOUT), if can_time_out => return Err(io::ErrorKind::TimedOut.into()),
            }
        }
        let header = MessageHeader::parse(header);
        if !header.is_known() {
            return Ok(Incoming::UnknownType);
        }
        let Ok(length) = header.body_len() else { return Ok(Incoming::Malformed) };
        if header.is_blob_submission() {
            return Ok(Incoming::Blob(length - HASH_BYTES));
        }
        let body = self.read_body(length).await?;
        if length >= READ_BYTES {
            // Parsing a large message is slow, so yield to avoid parsing many of them in one poll.
            tokio::task::yield_now().await;
        }
        Ok(match (MosaicMessage::parse(header, body), header.query()) {
            (Ok(message), _) => Incoming::Message(message),
            (Err(_), Some(query_id)) => Incoming::InvalidQuery(query_id),
            (Err(_), None) => Incoming::Malformed,
        })
    }

    /// Receives a blob in chunks. A rejected blob is also read completely, so that the next message
    /// can be parsed.
    async fn receive_blob(&mut self, bytes: usize) -> io::Result<()> {
        let mut hash = [0; HASH_BYTES];
        timeout(self.writer.io_timeout, self.reader.read_exact(&mut hash)).await??;
        let state = Arc::clone(&self.state);
        let mut upload = state.start_blob_upload(&self.client, hash, bytes).await;
        let mut remaining = bytes;
        while remaining > 0 {
            let chunk = self.read_body(remaining.min(CHUNK_BYTES)).await?;
            remaining -= chunk.len();
            if let Ok(incoming) = &mut upload
                && let Err(error) = state.write_blob_chunk(incoming, chunk).await
            {
                tracing::debug!(%error, "failed to write blob chunk");
                upload = Err(ResultCode::TEMPORARY_ERROR);
            }
        }
        let outcome = match upload {
            Ok(incoming) => {
                state.finish_blob_upload(incoming).await.unwrap_or(ResultCode::TEMPORARY_ERROR)
            }
            Err(outcome) => outcome,
        };
        self.writer.send(&MosaicMessage::BlobSubmissionResult(outcome, hash)).await
    }

    /// Reads a message body. Memory is reserved as the bytes arrive, rather than for the announced
    /// length.
    async fn read_body(&mut self, length: usize) -> io::Result<Bytes> {
        let mut body = Vec::new();
        while body.len() < length {
            let (start, end) = (body.len(), length.min(body.len() + READ_BYTES));
            self.reservation.try_resize(end).map_err(|_| io::ErrorKind::OutOfMemory)?;
            body.resize(end, 0);
            timeout(self.writer.io_timeout, self.reader.read_exact(&mut body[start..])).await??;
        }
        Ok(body.into())
    }

    /// Handles one message from the client. Returns `false` if the stream must be closed.
    async fn handle_message(&mut self, message: MosaicMessage) -> io::Result<bool> {
        let (client, state, writer) = (&self.client, &self.state, &self.writer);
        match message {
            // A starting node must not serve content before it has loaded the blocklist.
            MosaicMessage::Get(query_id, _)
            | MosaicMessage::Query(query_id, ..)
            | MosaicMessage::Subscribe(query_id, ..)
                if !state.blocklist.wait_until_loaded().await =>
            {
                writer
                    .send(&MosaicMessage::QueryClosed(query_id, ResultCode::TEMPORARY_ERROR))
                    .await?;
            }
            MosaicMessage::BlobGet(hash) if !state.blocklist.wait_until_loaded().await => {
                writer
                    .send(&MosaicMessage::BlobResult(
                        ResultCode::TEMPORARY_ERROR,
                        hash,
                        Bytes::new(),
                    ))
                    .await?;
            }
            // The server supports all applications, so it echoes the client's list.
            MosaicMessage::Hello(_, applications) => {
                writer
                    .send(&MosaicMessage::HelloAck(ResultCode::SUCCESS, VERSION, applications))
                    .await?;
            }
            MosaicMessage::BlobGet(_) if state.charge_reads(&client.addr, 1).is_err() => {
                writer.send(&MosaicMessage::Closing(ResultCode::TOO_FAST)).await?;
                return Ok(false);
            }
            MosaicMessage::DhtLookup(about, key) => {
                let (outcome, text) = state.handle_dht_lookup(client, about, key).await;
                writer.send(&MosaicMessage::DhtResponse(outcome, text)).await?;
            }
            MosaicMessage::BlobGet(hash) => match state.find_blob(&client.reader(), &hash).await {
                Ok(Some((entity, blob))) => {
                    writer.send_blob(state, &hash, (&entity, &blob), &mut self.reservation).await?;
                }
                found => {
                    let outcome =
                        found.map_or(ResultCode::TEMPORARY_ERROR, |_| ResultCode::NOT_FOUND);
                    writer.send(&MosaicMessage::BlobResult(outcome, hash, Bytes::new())).await?;
                }
            },
            MosaicMessage::HelloAuth(signature) => {
                if !client.authenticate(&signature) {
                    writer.send(&MosaicMessage::Closing(ResultCode::UNAUTHORIZED)).await?;
                    return Ok(false);
                }
            }
            MosaicMessage::Get(query_id, references) => {
                writer
                    .close_query(
                        query_id,
                        state.handle_get(client, writer, query_id, &references).await,
                    )
                    .await?;
            }
            MosaicMessage::Query(query_id, limit, filter) => {
                writer
                    .close_query(
                        query_id,
                        state.handle_query(client, writer, query_id, limit, &filter).await,
                    )
                    .await?;
            }
            MosaicMessage::Subscribe(query_id, limit, filter) => {
                self.subscribe(query_id, limit, filter).await?;
            }
            MosaicMessage::Unsubscribe(query_id) => {
                let cancel = self.subscriptions.lock().remove(&query_id);
                let outcome = match cancel {
                    Some(cancel) => {
                        cancel.cancel();
                        ResultCode::SUCCESS
                    }
                    None => ResultCode::NOT_FOUND,
                };
                writer.send(&MosaicMessage::QueryClosed(query_id, outcome)).await?;
            }
            MosaicMessage::Submission(record) => {
                let max_extra = if is_batchable(&record) { state.max_batch_size() - 1 } else { 0 };
                let mut records = self.reader.take_ready_submissions(max_extra, is_batchable).await;
                records.insert(0, record);
                writer.send_all(&state.handle_submissions(client, records).await).await?;
            }
            // Only servers send the remaining message types, so close the stream.
            _ => return Ok(false),
        }
        Ok(true)
    }

    async fn subscribe(&mut self, query_id: QueryId, limit: u16, filter: Filter) -> io::Result<()> {
        while self.subscription_tasks.try_join_next().is_some() {}
        let permit = Arc::clone(&self.client.subscription_permits).try_acquire_owned();
        let is_duplicate = self.subscriptions.lock().contains_key(&query_id);
        let Some(permit) = permit.ok().filter(|_| !is_duplicate) else {
            let outcome = if is_duplicate { ResultCode::INVALID } else { ResultCode::TOO_FAST };
            return self.writer.send(&MosaicMessage::QueryClosed(query_id, outcome)).await;
        };
        let cancel = CancellationToken::new();
        self.subscriptions.lock().insert(query_id, cancel.clone());
        let (client, state) = (Arc::clone(&self.client), Arc::clone(&self.state));
        let (writer, subscriptions) = (Arc::clone(&self.writer), Arc::clone(&self.subscriptions));
        let task = async move {
            let _permit = permit;
            let subscriber =
                Subscriber { client: &client, writer: &writer, query_id, cancel: &cancel };
            let result = state.handle_subscribe(&subscriber, limit, &filter).await;
            // A cancelled subscription needs no further response. Otherwise, free the query id so
            // that the client can subscribe again.
            if !cancel.is_cancelled()
                && let Some(result) = result.transpose()
            {
                subscriptions.lock().remove(&query_id);
                let _ = writer.close_query(query_id, result).await;
            }
        };
        self.subscription_tasks.spawn(self.state.cpu.limit(self.client.addr, Box::pin(task)));
        Ok(())
    }
}
