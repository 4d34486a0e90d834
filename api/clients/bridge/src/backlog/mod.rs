//! An ordered queue of radio messages that the relay has not acknowledged.
//!
//! Messages are held in memory, and written to a file only after they have waited for a few
//! seconds. Normal operation therefore causes no writes, which reduces wear on SD cards.
//!
//! - `queue`: the in-memory queue.
//! - `slot_file`: the backlog file.

mod queue;
mod slot_file;

use std::{io, path::PathBuf};

use tokio::{task::spawn_blocking, time::Instant};

use self::{
    queue::{BacklogQueue, SpoolOp},
    slot_file::SlotFile,
};

pub(crate) use slot_file::{MAX_DATA_BYTES, MAX_TOPIC_BYTES};

/// A file-backed queue of messages that wait for the relay's acknowledgment.
pub(crate) struct Backlog {
    pub(crate) queue: BacklogQueue,
    /// The file that keeps the queued messages across restarts. `None` while a blocking task is
    /// writing to the file.
    file: Option<SlotFile>,
}

impl Backlog {
    /// Opens or creates a backlog file of at most `max_bytes`.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::WouldBlock`] if another process has locked the file, or any other
    /// I/O error from opening or reading it.
    pub(crate) async fn open(path: PathBuf, max_bytes: u64) -> io::Result<Self> {
        let result = spawn_blocking(move || SlotFile::open(&path, max_bytes)).await;
        let (file, recovered) = result.expect("opening the backlog file should not panic")?;
        let queue = BacklogQueue::new(recovered, file.slots(), Instant::now());
        Ok(Self { queue, file: Some(file) })
    }

    /// Updates the backlog file if a write is due.
    ///
    /// # Errors
    /// Returns an I/O error if the write fails. The messages stay in memory and the write is
    /// retried later.
    pub(crate) async fn flush_if_due(&mut self) -> io::Result<()> {
        let now = Instant::now();
        match self.queue.due_op(now) {
            Some(op) => self.execute(op, now).await,
            None => Ok(()),
        }
    }

    /// Writes all unacknowledged messages to the backlog file. Called at shutdown.
    ///
    /// # Errors
    /// Returns an I/O error if the file cannot be written or synced.
    pub(crate) async fn flush(&mut self) -> io::Result<()> {
        self.execute(self.queue.flush_op(), Instant::now()).await
    }

    async fn execute(&mut self, op: SpoolOp, now: Instant) -> io::Result<()> {
        let Some(mut file) = self.file.take() else { return Ok(()) };
        let (first_seq, is_write) = (self.queue.first_seq(), matches!(op, SpoolOp::Write(_)));
        let job = move || {
            let result = match op {
                SpoolOp::Write(records) => file.write(&records, first_seq),
                SpoolOp::Clear => file.clear(),
            };
            (file, result)
        };
        let (file, result) =
            spawn_blocking(job).await.expect("writing the backlog file should not panic");
        self.file = Some(file);
        match &result {
            Ok(()) if is_write => self.queue.on_written(),
            Ok(()) => self.queue.on_cleared(),
            Err(_) => self.queue.on_failed(now),
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use heliograph_mesh_wire::{plaintext::INBOUND_TOPIC, stream::MqttProxyMessage};

    use super::*;

    /// File size for 4 messages and 2 watermarks.
    const FILE_BYTES: u64 = 6 * 512;

    #[tokio::test]
    async fn texts_keep_their_order_across_floods_and_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backlog");
        let message = |number: u8| {
            let topic = if number.is_multiple_of(10) { INBOUND_TOPIC } else { "other" };
            MqttProxyMessage { topic: topic.into(), data: vec![number].into() }
        };
        for numbers in [0..2, 2..15, 15..28] {
            let mut backlog = Backlog::open(path.clone(), FILE_BYTES).await.unwrap();
            for number in numbers {
                backlog.queue.push(message(number), Instant::now());
                backlog.flush().await.unwrap();
            }
        }
        let mut backlog = Backlog::open(path, FILE_BYTES).await.unwrap();
        let unsent = std::iter::from_fn(|| backlog.queue.next_unsent());
        let recovered: Vec<_> = unsent.map(|(_, message)| message).collect();
        assert_eq!(recovered, [0, 10, 20, 27].map(message));
    }
}
