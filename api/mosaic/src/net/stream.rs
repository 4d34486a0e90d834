//! A stream of messages: requests come in, answers go back on the same stream.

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

/// What names a blob.
const HASH_BYTES: usize = 32;
/// How long somebody who is connected and listens to nothing may be silent.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// What is read or written at once.
const READ_BYTES: usize = 16 * 1024;

/// What came next.
enum Incoming {
    Message(MosaicMessage),
    /// A blob, of which its hash and so many bytes are still to be read.
    Blob(usize),
    /// A type that nobody here knows.
    UnknownType,
    /// A query that cannot be read.
    InvalidQuery(QueryId),
    /// No message at all.
    Malformed,
}

/// The way back. Subscriptions share it with whatever is answered meanwhile, so nobody may drop what says something: a half
/// message would spoil all that follows.
pub(crate) struct StreamWriter {
    stream: AsyncMutex<WriteHalf<Box<dyn Io>>>,
    /// Falls once nothing can be said any more.
    broken: CancellationToken,
    /// How long a chunk may take.
    io_timeout: Duration,
}

impl StreamWriter {
    /// Writes a message, as fast as the client reads.
    pub(crate) async fn send(&self, message: &MosaicMessage) -> io::Result<()> {
        self.send_unless_cancelled(&CancellationToken::new(), message).await
    }

    /// The same of several, in one go.
    async fn send_all(&self, messages: &[MosaicMessage]) -> io::Result<()> {
        self.write(&CancellationToken::new(), messages).await
    }

    /// The same for a subscription that may end meanwhile: behind the word about that nothing more of it comes.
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

    /// Writes a blob as it is read. Nothing else is said meanwhile.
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
        // Half of one is worse than an end: the client asks again.
        write_all.await.inspect_err(|_| self.broken.cancel())
    }

    /// Says how a query went that is over.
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
                tracing::debug!(%error, "records cannot be read");
                ResultCode::TEMPORARY_ERROR
            }
        };
        self.send(&MosaicMessage::QueryClosed(query_id, outcome)).await
    }

    /// Writes a record that the client may read; `held` counts it while it is on its way.
    pub(crate) async fn send_record(
        &self,
        query_id: QueryId,
        record: &Record,
        reservation: &mut MemoryReservation,
    ) -> Result<(), MosaicError> {
        self.send_record_unless_cancelled(query_id, record, reservation, &CancellationToken::new())
            .await
    }

    /// The same for a subscription: see [`StreamWriter::send_unless_cancelled`].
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

/// Serves a stream until the client ends it, or has to go. `patience` is how long a piece of a message may take.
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
        desk: state,
        subscriptions: Arc::default(),
        subscription_tasks: JoinSet::new(),
    };
    // Whoever is gone takes no last words.
    let _ = session.run().await;
    session.cancel_subscriptions().await;
    let _ = writer.stream.lock().await.shutdown().await;
}

struct StreamSession {
    client: Arc<Client>,
    desk: Arc<MosaicState>,
    reader: StreamReader,
    writer: Arc<StreamWriter>,
    /// What comes in and is not done with.
    reservation: MemoryReservation,
    /// What ends each of them.
    subscriptions: Arc<Mutex<HashMap<QueryId, CancellationToken>>>,
    subscription_tasks: JoinSet<()>,
}

impl StreamSession {
    async fn run(&mut self) -> io::Result<()> {
        let (draining, broken) = (self.client.draining.clone(), self.writer.broken.clone());
        loop {
            let incoming = tokio::select! {
                biased; // whoever has to go asks for nothing more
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

    /// The client says nothing more, and may still listen.
    async fn serve_half_closed(&mut self, draining: &CancellationToken) -> io::Result<()> {
        let all_finished = async { while self.subscription_tasks.join_next().await.is_some() {} };
        tokio::select! {
            biased; // as above
            () = draining.cancelled() => {}
            () = self.writer.broken.cancelled() => return Ok(()),
            () = all_finished => return Ok(()),
        }
        self.writer.send(&MosaicMessage::Closing(ResultCode::SHUTTING_DOWN)).await
    }

    /// Ends all subscriptions, each behind what it is saying.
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
            // Whoever listens says nothing for as long as they like, and QUIC counts who has a stream.
            let can_time_out = self.client.is_single_stream && self.subscription_tasks.is_empty();
            tokio::select! {
                biased; // what has come counts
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
            // Parsing a large message takes long. One poll must not parse many of them.
            tokio::task::yield_now().await;
        }
        Ok(match (MosaicMessage::parse(header, body), header.query()) {
            (Ok(message), _) => Incoming::Message(message),
            (Err(_), Some(query_id)) => Incoming::InvalidQuery(query_id),
            (Err(_), None) => Incoming::Malformed,
        })
    }

    /// Takes a blob piece by piece. Also one that is refused is read to its end: what follows it is another message.
    async fn receive_blob(&mut self, bytes: usize) -> io::Result<()> {
        let mut hash = [0; HASH_BYTES];
        timeout(self.writer.io_timeout, self.reader.read_exact(&mut hash)).await??;
        let state = Arc::clone(&self.desk);
        let mut upload = state.start_blob_upload(&self.client, hash, bytes).await;
        let mut remaining = bytes;
        while remaining > 0 {
            let chunk = self.read_body(remaining.min(CHUNK_BYTES)).await?;
            remaining -= chunk.len();
            if let Ok(incoming) = &mut upload
                && let Err(error) = state.write_blob_chunk(incoming, chunk).await
            {
                tracing::debug!(%error, "a piece of a blob is not taken");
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

    /// Takes memory for what has come, and not for what was announced.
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

    /// Whether the stream goes on.
    async fn handle_message(&mut self, message: MosaicMessage) -> io::Result<bool> {
        let (client, state, writer) = (&self.client, &self.desk, &self.writer);
        match message {
            // A node that begins does not know yet what is hidden.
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
            // Records of all applications are served.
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
            // What servers say.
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
        let (client, state) = (Arc::clone(&self.client), Arc::clone(&self.desk));
        let (writer, subscriptions) = (Arc::clone(&self.writer), Arc::clone(&self.subscriptions));
        let task = async move {
            let _permit = permit;
            let subscriber =
                Subscriber { client: &client, writer: &writer, query_id, cancel: &cancel };
            let result = state.handle_subscribe(&subscriber, limit, &filter).await;
            // Whoever has enough was answered when they said so; all others may ask for it anew.
            if !cancel.is_cancelled()
                && let Some(result) = result.transpose()
            {
                subscriptions.lock().remove(&query_id);
                let _ = writer.close_query(query_id, result).await;
            }
        };
        self.subscription_tasks.spawn(self.desk.cpu.limit(self.client.addr, Box::pin(task)));
        Ok(())
    }
}
