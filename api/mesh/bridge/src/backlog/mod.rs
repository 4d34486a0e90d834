//! What the radio said and the relay has not acknowledged, in its order. It is in memory, and what waits there for more
//! than a moment also in a file: while all goes well nothing is written, which the cards of small computers like.
//!
//! - `queue`: what waits. `ring`: the file.

mod queue;
mod ring_file;

use std::{io, path::PathBuf};

use heliograph_mesh_wire::stream::MqttProxyMessage;
use tokio::{task::spawn_blocking, time::Instant};

use self::{
    queue::{BacklogQueue, SpoolOp},
    ring_file::RingFile,
};

pub(crate) use ring_file::{MAX_DATA_BYTES, MAX_TOPIC_BYTES};

/// See the module.
pub(crate) struct Backlog {
    queue: BacklogQueue,
    /// At work elsewhere while a chore is done.
    ring: Option<RingFile>,
}

impl Backlog {
    /// Opens the file, or makes one, for so many bytes.
    ///
    /// # Errors
    /// The system's; [`io::ErrorKind::WouldBlock`] where another program uses the file.
    pub(crate) async fn open(path: PathBuf, max_bytes: u64) -> io::Result<Self> {
        let result = spawn_blocking(move || RingFile::open(&path, max_bytes)).await;
        let (ring, recovered) = result.expect("reading a file does not panic")?;
        let capacity = usize::try_from(ring.slots()).expect("a file of some MiB has few slots");
        Ok(Self { queue: BacklogQueue::new(recovered, capacity, Instant::now()), ring: Some(ring) })
    }

    /// How many wait.
    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    /// How many were dropped to make room, since somebody asked.
    pub(crate) fn take_dropped(&mut self) -> u64 {
        self.queue.dropped()
    }

    /// Takes what the radio said. The oldest makes room where there is none.
    pub(crate) fn push(&mut self, message: MqttProxyMessage) {
        self.queue.push(message, Instant::now());
    }

    /// The next one to send on this connection, with its number.
    pub(crate) fn next_unsent(&mut self) -> Option<(u64, MqttProxyMessage)> {
        self.queue.next_unsent()
    }

    /// The connection is gone: all that waits goes out again on the next.
    pub(crate) fn rewind(&mut self) {
        self.queue.rewind();
    }

    /// The relay has that one.
    pub(crate) fn ack(&mut self, seq: u64) {
        self.queue.ack(seq);
    }

    /// When [`Backlog::flush_if_due`] has something to do, if nothing else happens.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.queue.deadline()
    }

    /// Brings the file up to date, if it is time for that. What it does not take stays in memory and is tried again.
    ///
    /// # Errors
    /// The system's.
    pub(crate) async fn flush_if_due(&mut self) -> io::Result<()> {
        let now = Instant::now();
        match self.queue.due_op(now) {
            Some(op) => self.execute(op, now).await,
            None => Ok(()),
        }
    }

    /// Writes all that waits, before the program ends.
    ///
    /// # Errors
    /// The system's.
    pub(crate) async fn flush(&mut self) -> io::Result<()> {
        self.execute(self.queue.flush_op(), Instant::now()).await
    }

    async fn execute(&mut self, op: SpoolOp, now: Instant) -> io::Result<()> {
        let Some(mut ring) = self.ring.take() else { return Ok(()) };
        let (first_seq, is_write) = (self.queue.first_seq(), matches!(op, SpoolOp::Write(_)));
        let job = move || {
            let result = match op {
                SpoolOp::Write(messages) => ring.write(&messages, first_seq),
                SpoolOp::Clear => ring.clear(),
            };
            (ring, result)
        };
        let (ring, result) = spawn_blocking(job).await.expect("writing a file does not panic");
        self.ring = Some(ring);
        match &result {
            Ok(()) if is_write => self.queue.on_written(),
            Ok(()) => self.queue.on_cleared(),
            Err(_) => self.queue.on_failed(now),
        }
        result
    }
}
