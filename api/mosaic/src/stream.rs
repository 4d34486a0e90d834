//! A stream of messages: requests come in, answers go back on the same stream.

use std::{collections::HashMap, io, pin::pin, slice, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use heliograph_contracts::{
    entities::EntityId,
    model::{Blob, PIECE_BYTES},
};
use heliograph_mosaic_wire::{
    Filter, HEAD_BYTES, Head, Message, Outcome, QueryId, Record, VERSION,
};
use heliograph_server::{Claim, Io};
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
    connection::Client, desk::Desk, input::Input, metrics::SENT, records::store::Failed,
    submit::goes_with_others, subscribe::Listener,
};

/// What names a blob.
const HASH_BYTES: usize = 32;
/// How long somebody who is connected and listens to nothing may be silent.
const SILENCE: Duration = Duration::from_secs(10 * 60);
/// What is read or written at once.
const CHUNK_BYTES: usize = 16 * 1024;

/// What came next.
enum Read {
    Message(Message),
    /// A blob, of which its hash and so many bytes are still to be read.
    Blob(usize),
    /// A type that nobody here knows.
    Unknown,
    /// A query that cannot be read.
    Odd(QueryId),
    /// No message at all.
    Malformed,
}

/// The way back. Subscriptions share it with whatever is answered meanwhile, so nobody may drop what says something: a half
/// message would spoil all that follows.
pub(crate) struct Out {
    stream: AsyncMutex<WriteHalf<Box<dyn Io>>>,
    /// Falls once nothing can be said any more.
    is_broken: CancellationToken,
    /// How long a chunk may take.
    patience: Duration,
}

impl Out {
    /// Writes a message, as fast as the client reads.
    pub(crate) async fn say(&self, message: &Message) -> io::Result<()> {
        self.say_unless(&CancellationToken::new(), message).await
    }

    /// The same of several, in one go.
    async fn say_all(&self, messages: &[Message]) -> io::Result<()> {
        self.write(&CancellationToken::new(), messages).await
    }

    /// The same for a subscription that may end meanwhile: behind the word about that nothing more of it comes.
    pub(crate) async fn say_unless(
        &self,
        ended: &CancellationToken,
        message: &Message,
    ) -> io::Result<()> {
        self.write(ended, slice::from_ref(message)).await
    }

    async fn write(&self, ended: &CancellationToken, messages: &[Message]) -> io::Result<()> {
        let mut bytes = BytesMut::new();
        messages.iter().for_each(|message| message.write(&mut bytes));
        let mut stream = self.stream.lock().await;
        if ended.is_cancelled() {
            return Ok(());
        }
        if self.is_broken.is_cancelled() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        let written = async {
            for chunk in bytes.chunks(CHUNK_BYTES) {
                timeout(self.patience, stream.write_all(chunk)).await??;
            }
            timeout(self.patience, stream.flush()).await?
        };
        written.await.inspect_err(|_| self.is_broken.cancel())
    }

    /// Writes a blob as it is read. Nothing else is said meanwhile.
    async fn give_blob(
        &self,
        desk: &Desk,
        hash: &[u8; HASH_BYTES],
        (holder, blob): (&EntityId, &Blob),
        held: &mut Claim,
    ) -> io::Result<()> {
        let mut stream = self.stream.lock().await;
        let written = async {
            let bytes = usize::try_from(blob.bytes).map_err(io::Error::other)?;
            stream.write_all(&[&Head::of_blob(bytes)[..], hash].concat()).await?;
            let mut at = 0;
            while at < blob.bytes {
                held.hold(PIECE_BYTES).map_err(io::Error::other)?;
                let piece = desk.blobs.read(holder, blob, at..blob.bytes, desk.deadline()).await;
                let piece = piece.map_err(io::Error::other)?;
                at += piece.len() as u64;
                for chunk in piece.chunks(CHUNK_BYTES) {
                    timeout(self.patience, stream.write_all(chunk)).await??;
                }
            }
            timeout(self.patience, stream.flush()).await?
        };
        // Half of one is worse than an end: the client asks again.
        written.await.inspect_err(|_| self.is_broken.cancel())
    }

    /// Says how a query went that is over.
    async fn close(&self, query: QueryId, done: Result<Outcome, Failed>) -> io::Result<()> {
        let outcome = match done {
            Ok(outcome) => outcome,
            Err(Failed::Gone(error)) => return Err(error),
            Err(Failed::TooOpen) => Outcome::TOO_OPEN,
            Err(Failed::TooFast) => Outcome::TOO_FAST,
            Err(error) => {
                tracing::debug!(%error, "records cannot be read");
                Outcome::TEMPORARY_ERROR
            }
        };
        self.say(&Message::QueryClosed(query, outcome)).await
    }

    /// Writes a record that the client may read; `held` counts it while it is on its way.
    pub(crate) async fn give(
        &self,
        query: QueryId,
        record: &Record,
        held: &mut Claim,
    ) -> Result<(), Failed> {
        self.tell(query, record, held, &CancellationToken::new()).await
    }

    /// The same for a subscription: see [`Out::say_unless`].
    pub(crate) async fn tell(
        &self,
        query: QueryId,
        record: &Record,
        held: &mut Claim,
        ended: &CancellationToken,
    ) -> Result<(), Failed> {
        held.hold(2 * record.bytes().len())?;
        let message = Message::Record(query, record.bytes().clone());
        let said = self.say_unless(ended, &message).await;
        held.clear();
        counter!(SENT).increment(1);
        Ok(said?)
    }
}

/// Serves a stream until the client ends it, or has to go. `patience` is how long a piece of a message may take.
pub(crate) async fn serve(
    stream: Box<dyn Io>,
    client: Arc<Client>,
    desk: Arc<Desk>,
    patience: Duration,
) {
    let (input, output) = tokio::io::split(stream);
    let (stream, is_broken) = (AsyncMutex::new(output), CancellationToken::new());
    let out = Arc::new(Out { stream, is_broken, patience });
    let mut talk = Talk {
        claim: client.budget.claim(),
        input: Input::new(input, client.budget.claim()),
        out: Arc::clone(&out),
        client,
        desk,
        subscriptions: Arc::default(),
        running: JoinSet::new(),
    };
    // Whoever is gone takes no last words.
    let _ = talk.run().await;
    talk.end().await;
    let _ = out.stream.lock().await.shutdown().await;
}

struct Talk {
    client: Arc<Client>,
    desk: Arc<Desk>,
    input: Input,
    out: Arc<Out>,
    /// What comes in and is not done with.
    claim: Claim,
    /// What ends each of them.
    subscriptions: Arc<Mutex<HashMap<QueryId, CancellationToken>>>,
    running: JoinSet<()>,
}

impl Talk {
    async fn run(&mut self) -> io::Result<()> {
        let (leaving, is_broken) = (self.client.leaving.clone(), self.out.is_broken.clone());
        loop {
            let read = tokio::select! {
                biased; // whoever has to go asks for nothing more
                () = leaving.cancelled() => {
                    return self.out.say(&Message::Closing(Outcome::SHUTTING_DOWN)).await;
                }
                () = is_broken.cancelled() => return Ok(()),
                read = self.read() => read,
            };
            let message = match read {
                Ok(Read::Message(message)) => message,
                Ok(Read::Blob(bytes)) => {
                    self.take_blob(bytes).await?;
                    self.claim.clear();
                    continue;
                }
                Ok(Read::Odd(query)) => {
                    self.out.say(&Message::QueryClosed(query, Outcome::INVALID)).await?;
                    continue;
                }
                Ok(Read::Unknown) => return self.out.say(&Message::Unrecognized).await,
                Ok(Read::Malformed) => {
                    return self.out.say(&Message::Closing(Outcome::INVALID)).await;
                }
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    if self.client.has_one_stream {
                        return Ok(());
                    }
                    return self.listen(&leaving).await;
                }
                Err(error) => return Err(error),
            };
            let goes_on = self.answer(message).await?;
            self.claim.clear();
            if !goes_on {
                return Ok(());
            }
        }
    }

    /// The client says nothing more, and may still listen.
    async fn listen(&mut self, leaving: &CancellationToken) -> io::Result<()> {
        let all = async { while self.running.join_next().await.is_some() {} };
        tokio::select! {
            biased; // as above
            () = leaving.cancelled() => {}
            () = self.out.is_broken.cancelled() => return Ok(()),
            () = all => return Ok(()),
        }
        self.out.say(&Message::Closing(Outcome::SHUTTING_DOWN)).await
    }

    /// Ends all subscriptions, each behind what it is saying.
    async fn end(&mut self) {
        for ended in self.subscriptions.lock().values() {
            ended.cancel();
        }
        while self.running.join_next().await.is_some() {}
    }

    async fn read(&mut self) -> io::Result<Read> {
        let mut head = [0; HEAD_BYTES];
        let mut begin = pin!(self.input.read_exact(&mut head));
        loop {
            // Whoever listens says nothing for as long as they like, and QUIC counts who has a stream.
            let has_to_speak = self.client.has_one_stream && self.running.is_empty();
            tokio::select! {
                biased; // what has come counts
                read = &mut begin => {
                    read?;
                    break;
                }
                Some(_) = self.running.join_next() => {}
                () = sleep(SILENCE), if has_to_speak => return Err(io::ErrorKind::TimedOut.into()),
            }
        }
        let head = Head::read(head);
        if !head.is_known() {
            return Ok(Read::Unknown);
        }
        let Ok(length) = head.body_bytes() else { return Ok(Read::Malformed) };
        if head.is_blob() {
            return Ok(Read::Blob(length - HASH_BYTES));
        }
        let body = self.body(length).await?;
        if length >= CHUNK_BYTES {
            // Parsing a large message takes long. One poll must not parse many of them.
            tokio::task::yield_now().await;
        }
        Ok(match (Message::read(head, body), head.query()) {
            (Ok(message), _) => Read::Message(message),
            (Err(_), Some(query)) => Read::Odd(query),
            (Err(_), None) => Read::Malformed,
        })
    }

    /// Takes a blob piece by piece. Also one that is refused is read to its end: what follows it is another message.
    async fn take_blob(&mut self, bytes: usize) -> io::Result<()> {
        let mut hash = [0; HASH_BYTES];
        timeout(self.out.patience, self.input.read_exact(&mut hash)).await??;
        let desk = Arc::clone(&self.desk);
        let mut taken = desk.begin_blob(&self.client, hash, bytes).await;
        let mut left = bytes;
        while left > 0 {
            let piece = self.body(left.min(PIECE_BYTES)).await?;
            left -= piece.len();
            if let Ok(incoming) = &mut taken
                && let Err(error) = desk.add_piece(incoming, piece).await
            {
                tracing::debug!(%error, "a piece of a blob is not taken");
                taken = Err(Outcome::TEMPORARY_ERROR);
            }
        }
        let outcome = match taken {
            Ok(incoming) => desk.end_blob(incoming).await.unwrap_or(Outcome::TEMPORARY_ERROR),
            Err(outcome) => outcome,
        };
        self.out.say(&Message::BlobSubmissionResult(outcome, hash)).await
    }

    /// Takes memory for what has come, and not for what was announced.
    async fn body(&mut self, length: usize) -> io::Result<Bytes> {
        let mut body = Vec::new();
        while body.len() < length {
            let (begin, end) = (body.len(), length.min(body.len() + CHUNK_BYTES));
            self.claim.hold(end).map_err(|_| io::ErrorKind::OutOfMemory)?;
            body.resize(end, 0);
            timeout(self.out.patience, self.input.read_exact(&mut body[begin..])).await??;
        }
        Ok(body.into())
    }

    /// Whether the stream goes on.
    async fn answer(&mut self, message: Message) -> io::Result<bool> {
        let (client, desk, out) = (&self.client, &self.desk, &self.out);
        match message {
            // A node that begins does not know yet what is hidden.
            Message::Get(query, _) | Message::Query(query, ..) | Message::Subscribe(query, ..)
                if !desk.hidden.is_known().await =>
            {
                out.say(&Message::QueryClosed(query, Outcome::TEMPORARY_ERROR)).await?;
            }
            Message::BlobGet(hash) if !desk.hidden.is_known().await => {
                out.say(&Message::BlobResult(Outcome::TEMPORARY_ERROR, hash, Bytes::new())).await?;
            }
            // Records of all applications are served.
            Message::Hello(_, applications) => {
                out.say(&Message::HelloAck(Outcome::SUCCESS, VERSION, applications)).await?;
            }
            Message::BlobGet(_) if desk.charge(&client.source, 1).is_err() => {
                out.say(&Message::Closing(Outcome::TOO_FAST)).await?;
                return Ok(false);
            }
            Message::DhtLookup(about, key) => {
                let (outcome, text) = desk.look_into_dht(client, about, key).await;
                out.say(&Message::DhtResponse(outcome, text)).await?;
            }
            Message::BlobGet(hash) => match desk.find_blob(&client.reader(), &hash).await {
                Ok(Some((holder, blob))) => {
                    out.give_blob(desk, &hash, (&holder, &blob), &mut self.claim).await?;
                }
                found => {
                    let outcome = found.map_or(Outcome::TEMPORARY_ERROR, |_| Outcome::NOT_FOUND);
                    out.say(&Message::BlobResult(outcome, hash, Bytes::new())).await?;
                }
            },
            Message::HelloAuth(signature) => {
                if !client.authenticate(&signature) {
                    out.say(&Message::Closing(Outcome::UNAUTHORIZED)).await?;
                    return Ok(false);
                }
            }
            Message::Get(query, references) => {
                out.close(query, desk.get(client, out, query, &references).await).await?;
            }
            Message::Query(query, limit, filter) => {
                out.close(query, desk.query(client, out, query, limit, &filter).await).await?;
            }
            Message::Subscribe(query, limit, filter) => {
                self.subscribe(query, limit, filter).await?;
            }
            Message::Unsubscribe(query) => {
                let ended = self.subscriptions.lock().remove(&query);
                let outcome = match ended {
                    Some(ended) => {
                        ended.cancel();
                        Outcome::SUCCESS
                    }
                    None => Outcome::NOT_FOUND,
                };
                out.say(&Message::QueryClosed(query, outcome)).await?;
            }
            Message::Submission(record) => {
                let more = if goes_with_others(&record) { desk.together_max() - 1 } else { 0 };
                let mut records = self.input.submissions(more, goes_with_others).await;
                records.insert(0, record);
                out.say_all(&desk.submit(client, records).await).await?;
            }
            // What servers say.
            _ => return Ok(false),
        }
        Ok(true)
    }

    async fn subscribe(&mut self, query: QueryId, limit: u16, filter: Filter) -> io::Result<()> {
        while self.running.try_join_next().is_some() {}
        let place = Arc::clone(&self.client.subscriptions).try_acquire_owned();
        let is_taken = self.subscriptions.lock().contains_key(&query);
        let Some(place) = place.ok().filter(|_| !is_taken) else {
            let outcome = if is_taken { Outcome::INVALID } else { Outcome::TOO_FAST };
            return self.out.say(&Message::QueryClosed(query, outcome)).await;
        };
        let ended = CancellationToken::new();
        self.subscriptions.lock().insert(query, ended.clone());
        let (client, desk) = (Arc::clone(&self.client), Arc::clone(&self.desk));
        let (out, subscriptions) = (Arc::clone(&self.out), Arc::clone(&self.subscriptions));
        let task = async move {
            let _place = place;
            let listener = Listener { client: &client, out: &out, query, ended: &ended };
            let done = desk.subscribe(&listener, limit, &filter).await;
            // Whoever has enough was answered when they said so; all others may ask for it anew.
            if !ended.is_cancelled()
                && let Some(done) = done.transpose()
            {
                subscriptions.lock().remove(&query);
                let _ = out.close(query, done).await;
            }
        };
        self.running.spawn(self.desk.cpu.limit(self.client.source, Box::pin(task)));
        Ok(())
    }
}
