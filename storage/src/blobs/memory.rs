//! Pieces in memory, for tests and simulations: what a crash keeps lives in a [`MemoryBlobDisk`].

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{
    piece::{self, HEADER_BYTES},
    store::{BlobId, BlobStore, Checksum, PIECE_BYTES_MAX},
};
use crate::{Error, GroupId, Health};

/// A piece's place.
type Place = (GroupId, BlobId, u32);

/// The disk of a [`MemoryBlobs`]: survives it, can be looked at, damaged and opened again.
#[derive(Clone, Debug, Default)]
pub struct MemoryBlobDisk {
    files: Arc<Mutex<BTreeMap<Place, Bytes>>>,
}

impl MemoryBlobDisk {
    /// An empty disk.
    pub fn new() -> Self {
        Self::default()
    }

    /// What is on it.
    pub fn files(&self) -> BTreeMap<Place, Bytes> {
        self.files.lock().clone()
    }

    /// Replaces a file's content, as damage does.
    pub fn overwrite(&self, place: Place, content: Bytes) {
        self.files.lock().insert(place, content);
    }

    /// Loses a file.
    pub fn lose(&self, place: Place) {
        self.files.lock().remove(&place);
    }
}

/// Pieces in memory: the twin of `FileBlobs`. A piece is on the disk when [`BlobStore::put`] answers, so
/// a crash finds nothing that was promised and is not there.
#[derive(Debug)]
pub struct MemoryBlobs {
    disk: MemoryBlobDisk,
    is_crashed: AtomicBool,
}

impl MemoryBlobs {
    /// The pieces on `disk`.
    pub fn open(disk: &MemoryBlobDisk) -> Self {
        Self { disk: disk.clone(), is_crashed: AtomicBool::new(false) }
    }

    /// Crashes: nothing that comes later reaches the disk.
    pub fn crash(&self) {
        self.is_crashed.store(true, Ordering::SeqCst);
    }

    fn is_crashed(&self) -> bool {
        self.is_crashed.load(Ordering::SeqCst)
    }
}

impl BlobStore for MemoryBlobs {
    fn put(
        &self,
        group: GroupId,
        blob: BlobId,
        index: u32,
        piece: &[u8],
    ) -> Result<Checksum, Error> {
        if piece.len() > PIECE_BYTES_MAX {
            return Err(Error::TooLarge { bytes: piece.len(), bytes_max: PIECE_BYTES_MAX });
        }
        if self.is_crashed() {
            return Err(Error::Closed);
        }
        let checksum = piece::checksum(blob, index, piece);
        let file = [&piece::header(piece.len(), &checksum)[..], piece].concat();
        self.disk.files.lock().insert((group, blob, index), file.into());
        Ok(checksum)
    }

    fn get(&self, group: GroupId, blob: BlobId, index: u32) -> Option<Bytes> {
        let place = (group, blob, index);
        let file = self.disk.files.lock().get(&place).cloned()?;
        if piece::is_sound(blob, index, &file) {
            return Some(file.slice(HEADER_BYTES..));
        }
        self.remove(group, blob, index);
        None
    }

    fn checksum(&self, group: GroupId, blob: BlobId, index: u32) -> Option<Checksum> {
        let file = self.disk.files.lock().get(&(group, blob, index)).cloned()?;
        piece::read_header(file.first_chunk()?, file.len() as u64)
    }

    fn is_absent(&self, group: GroupId, blob: BlobId, index: u32) -> bool {
        !self.disk.files.lock().contains_key(&(group, blob, index))
    }

    fn remove(&self, group: GroupId, blob: BlobId, index: u32) {
        if !self.is_crashed() {
            self.disk.files.lock().remove(&(group, blob, index));
        }
    }

    fn each(&self, group: GroupId, take: &mut dyn FnMut(BlobId, u32)) -> Result<(), Error> {
        let files = self.disk.files.lock();
        let of_group = files.keys().filter(|(of, ..)| *of == group);
        let places: Vec<_> = of_group.map(|(_, blob, index)| (*blob, *index)).collect();
        drop(files);
        places.into_iter().for_each(|(blob, index)| take(blob, index));
        Ok(())
    }

    fn drop_group(&self, group: GroupId) -> Result<(), Error> {
        if self.is_crashed() {
            return Err(Error::Closed);
        }
        self.disk.files.lock().retain(|(of, ..), _| *of != group);
        Ok(())
    }

    fn health(&self) -> Health {
        Health::Sound
    }
}
