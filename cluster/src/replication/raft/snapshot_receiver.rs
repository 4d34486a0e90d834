//! Writes the chunks of a snapshot from the leader to a file.
//!
//! Several chunks are in flight, and their calls can run in any order. Each call waits until the
//! chunks before it are written, so a successful response means that the chunk is in the file.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_storage::SnapshotReceiver;
use heliograph_transport::MAX_TRANSFER_WINDOW_BYTES;
use parking_lot::Mutex;

use super::rpc::SnapshotChunk;
use crate::{
    health::disk_space::Reservation,
    runtime::{spawn_blocking, watch},
};

/// A partly received snapshot file, and the disk space for the whole file.
pub(super) type PartialFile = (SnapshotReceiver, Reservation);

/// The snapshot that a replica is receiving, if any.
#[derive(Default)]
pub(super) struct IncomingSnapshot(Mutex<Option<Arc<Transfer>>>);

struct Transfer {
    /// The snapshot's log position, which identifies the snapshot.
    applied: Bytes,
    /// The number of bytes in the file.
    written: watch::Sender<u64>,
    /// `None` after a write has failed. The lock is held during writes, so only blocking threads may
    /// take it.
    file: Mutex<Option<PartialFile>>,
}

impl IncomingSnapshot {
    /// Starts or resumes the transfer of the snapshot at `applied`, and returns the offset of the
    /// next chunk. A new transfer deletes the earlier file, and then calls `create`.
    pub(super) fn begin(
        &self,
        applied: &Bytes,
        create: impl FnOnce() -> Option<PartialFile>,
    ) -> Option<u64> {
        let mut current = self.0.lock();
        current.take_if(|transfer| transfer.applied != applied);
        if current.is_none() {
            let (written, file) = (watch::Sender::new(0), Mutex::new(Some(create()?)));
            *current = Some(Arc::new(Transfer { applied: applied.clone(), written, file }));
        }
        current.as_ref().map(|transfer| *transfer.written.borrow())
    }

    /// Writes a chunk unless the file already has it, and returns the number of bytes in the file.
    /// Returns `None` if the transfer has ended or the write fails.
    pub(super) async fn write(&self, request: SnapshotChunk) -> Option<u64> {
        let SnapshotChunk { applied, offset, chunk } = request;
        let mut written = self.find(&applied)?.written.subscribe();
        // The sender's window ends here. The check bounds the memory of the waiting chunks.
        if offset > *written.borrow() + MAX_TRANSFER_WINDOW_BYTES as u64 {
            return None;
        }
        written.wait_for(|written| *written >= offset).await.ok()?;
        let transfer = self.find(&applied)?;
        let writer = Arc::clone(&transfer);
        let written = spawn_blocking(move || writer.append(offset, chunk)).await;
        if written.is_none() {
            self.0.lock().take_if(|current| Arc::ptr_eq(current, &transfer));
        }
        written
    }

    /// Ends the transfer of the snapshot at `applied`, and returns its file.
    pub(super) async fn take(&self, applied: &Bytes) -> Option<PartialFile> {
        let transfer = self.0.lock().take_if(|transfer| transfer.applied == applied)?;
        spawn_blocking(move || transfer.file.lock().take()).await
    }

    /// Abandons the transfer and deletes its file.
    pub(super) fn clear(&self) {
        *self.0.lock() = None;
    }

    fn find(&self, applied: &Bytes) -> Option<Arc<Transfer>> {
        self.0.lock().clone().filter(|transfer| transfer.applied == applied)
    }
}

impl Transfer {
    fn append(&self, offset: u64, chunk: Bytes) -> Option<u64> {
        let mut file = self.file.lock();
        let (receiver, _) = file.as_mut()?;
        if receiver.offset() == offset && receiver.append(offset, chunk).is_err() {
            *file = None;
            return None;
        }
        self.written.send_replace(receiver.offset());
        Some(receiver.offset())
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use heliograph_storage::{GroupId, MemorySnapshotDisk, SnapshotStore};

    use super::*;
    use crate::health::disk_space::{DiskSpace, WriteKind};

    const APPLIED: Bytes = Bytes::from_static(b"applied");

    /// Starts or resumes the transfer of a snapshot of 30 bytes.
    fn begin(incoming: &IncomingSnapshot) -> Option<u64> {
        incoming.begin(&APPLIED, || {
            let store = SnapshotStore::open_memory(&MemorySnapshotDisk::new()).unwrap();
            let space = Arc::<DiskSpace>::default().reserve(WriteKind::Maintenance, 30)?;
            Some((store.receive(GroupId(1), APPLIED, 30).unwrap(), space))
        })
    }

    fn chunk(offset: u64) -> SnapshotChunk {
        SnapshotChunk { applied: APPLIED, offset, chunk: vec![7; 10].into() }
    }

    #[tokio::test]
    async fn early_chunks_wait_and_repeated_chunks_are_ignored() {
        let incoming = IncomingSnapshot::default();
        assert_eq!(begin(&incoming), Some(0));
        let writes = [20, 10, 0].map(|offset| incoming.write(chunk(offset)));
        assert_eq!(futures_util::future::join_all(writes).await, [Some(30), Some(20), Some(10)]);
        assert_eq!(incoming.write(chunk(10)).await, Some(30));
        assert_eq!(begin(&incoming), Some(30));
    }

    #[tokio::test]
    async fn waiting_chunks_are_bounded_and_fail_with_their_transfer() {
        let incoming = IncomingSnapshot::default();
        begin(&incoming);
        let distant = chunk(MAX_TRANSFER_WINDOW_BYTES as u64 + 1);
        assert_eq!(incoming.write(distant).now_or_never(), Some(None));
        let mut waiting = pin!(incoming.write(chunk(10)));
        assert_eq!(waiting.as_mut().now_or_never(), None);
        let oversized = SnapshotChunk { chunk: vec![7; 31].into(), ..chunk(0) };
        assert_eq!(incoming.write(oversized).await, None);
        assert_eq!(waiting.now_or_never(), Some(None));
        assert_eq!(begin(&incoming), Some(0));
    }
}
