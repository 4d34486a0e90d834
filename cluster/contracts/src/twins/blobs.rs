//! Blobs in memory.

use std::{collections::BTreeMap, future::ready, ops::Range};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{sync::RwLock, time::Instant};

use crate::{
    BoxFuture,
    blobs::{BlobError, Blobs, Upload},
    entities::EntityId,
    model::{Blob, PIECE_BYTES, Uploaded, pieces},
};

/// Pieces in memory. What was written stays, whether or not it is held, unless it is abandoned.
#[derive(Default)]
pub struct InMemoryBlobs {
    state: Mutex<State>,
    /// While set, writes wait: for tests with several under way.
    pub hold: RwLock<()>,
}

impl InMemoryBlobs {
    /// Bytes of all pieces.
    pub fn bytes(&self) -> usize {
        self.state.lock().pieces.values().map(Bytes::len).sum()
    }
}

#[derive(Default)]
struct State {
    pieces: BTreeMap<([u8; 16], u32), Bytes>,
    begun: u128,
}

impl Blobs for InMemoryBlobs {
    fn begin(&self, _: &EntityId) -> Result<Upload, BlobError> {
        let mut state = self.state.lock();
        state.begun += 1;
        // As in the cluster, the id begins with the deadline of the upload.
        let now_ms = crate::Surroundings::system().clock.wall_ms();
        let deadline_ms = u128::from(now_ms) + Blob::UPLOAD_LEASE.as_millis();
        Ok(Upload { id: (deadline_ms << 64 | state.begun).to_be_bytes(), key: [7; 32] })
    }

    fn write<'a>(
        &'a self,
        _: &'a EntityId,
        upload: &'a Upload,
        index: u32,
        piece: Bytes,
        _: Instant,
    ) -> BoxFuture<'a, Result<(), BlobError>> {
        Box::pin(async move {
            if piece.len() > PIECE_BYTES {
                return Err(BlobError::TooLarge);
            }
            let _held = self.hold.read().await;
            self.state.lock().pieces.insert((upload.id, index), piece);
            Ok(())
        })
    }

    fn finish<'a>(
        &'a self,
        _: &'a EntityId,
        upload: &'a Upload,
        bytes: u64,
        _: Instant,
    ) -> BoxFuture<'a, Result<Uploaded, BlobError>> {
        let state = self.state.lock();
        let length = |index| state.pieces.get(&(upload.id, index)).map_or(0, Bytes::len);
        let written: usize = (0..pieces(bytes)).map(length).sum();
        let blob = Blob { id: upload.id, key: upload.key, bytes };
        let uploaded = Uploaded { blob, root: [0; 32], on: vec![1], of_newcomer: false };
        let is_whole = written as u64 == bytes;
        Box::pin(ready(if is_whole { Ok(uploaded) } else { Err(BlobError::Incomplete) }))
    }

    fn abandon<'a>(
        &'a self,
        _: &'a EntityId,
        upload: &'a Upload,
        _: u64,
        _: Instant,
    ) -> BoxFuture<'a, ()> {
        self.state.lock().pieces.retain(|(id, _), _| *id != upload.id);
        Box::pin(ready(()))
    }

    fn read<'a>(
        &'a self,
        _: &'a EntityId,
        blob: &'a Blob,
        range: Range<u64>,
        _: Instant,
    ) -> BoxFuture<'a, Result<Bytes, BlobError>> {
        let state = self.state.lock();
        let read: Result<_, BlobError> =
            blob.part(&range).map_or(Ok(Bytes::new()), |(index, part)| {
                let piece = state.pieces.get(&(blob.id, index)).ok_or(BlobError::Gone)?;
                Ok(piece.slice(part))
            });
        Box::pin(ready(read))
    }
}
