//! In-memory blob store for tests and simulations. Data that survives a crash is kept in a
//! [`MemoryBlobDisk`].

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{
    chunk::{self, HEADER_BYTES},
    store::{BlobId, BlobStore, Checksum, MAX_BLOB_CHUNK_BYTES},
};
use crate::{Error, GroupId, StoreHealth, error::check_size};

/// Identifies a chunk by group, blob id and index.
type ChunkKey = (GroupId, BlobId, u32);

/// Simulated disk that outlives a [`MemoryBlobStore`]. Tests can inspect, corrupt and reopen it.
#[derive(Clone, Debug, Default)]
pub struct MemoryBlobDisk {
    files: Arc<Mutex<BTreeMap<ChunkKey, Bytes>>>,
    header_reads: Arc<AtomicUsize>,
}

impl MemoryBlobDisk {
    /// Creates an empty disk.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a copy of all chunk files on the disk.
    pub fn files(&self) -> BTreeMap<ChunkKey, Bytes> {
        self.files.lock().clone()
    }

    /// Returns how often [`BlobStore::checksum`] has been called for this disk.
    pub fn header_reads(&self) -> usize {
        self.header_reads.load(Ordering::Relaxed)
    }

    /// Replaces a file's contents to simulate corruption.
    pub fn overwrite(&self, key: ChunkKey, content: Bytes) {
        self.files.lock().insert(key, content);
    }

    /// Deletes a file to simulate data loss.
    pub fn remove(&self, key: ChunkKey) {
        self.files.lock().remove(&key);
    }
}

/// In-memory fake of `FileBlobStore`. A chunk is durable when [`BlobStore::put`] returns, so a
/// crash never loses a completed write.
#[derive(Debug)]
pub struct MemoryBlobStore {
    disk: MemoryBlobDisk,
    is_crashed: AtomicBool,
}

impl MemoryBlobStore {
    /// Opens a store backed by `disk`.
    pub fn open(disk: &MemoryBlobDisk) -> Self {
        Self { disk: disk.clone(), is_crashed: AtomicBool::new(false) }
    }

    /// Simulates a crash. Later writes do not reach the disk.
    pub fn crash(&self) {
        self.is_crashed.store(true, Ordering::SeqCst);
    }

    fn is_crashed(&self) -> bool {
        self.is_crashed.load(Ordering::SeqCst)
    }
}

impl BlobStore for MemoryBlobStore {
    fn put(
        &self,
        group: GroupId,
        blob: BlobId,
        index: u32,
        chunk: &[u8],
    ) -> Result<Checksum, Error> {
        check_size(chunk.len(), MAX_BLOB_CHUNK_BYTES)?;
        if self.is_crashed() {
            return Err(Error::Closed);
        }
        let checksum = chunk::checksum(blob, index, chunk);
        let file = [&chunk::header(chunk.len(), &checksum)[..], chunk].concat();
        self.disk.files.lock().insert((group, blob, index), file.into());
        Ok(checksum)
    }

    fn link(&self, from: GroupId, to: GroupId, chunks: &[(BlobId, u32)]) -> Result<usize, Error> {
        if self.is_crashed() {
            return Err(Error::Closed);
        }
        let mut files = self.disk.files.lock();
        let before = files.len();
        for &(blob, index) in chunks {
            if let Some(file) = files.get(&(from, blob, index)).cloned() {
                files.entry((to, blob, index)).or_insert(file);
            }
        }
        Ok(files.len() - before)
    }

    fn get(&self, group: GroupId, blob: BlobId, index: u32) -> Option<Bytes> {
        let key = (group, blob, index);
        let file = self.disk.files.lock().get(&key).cloned()?;
        if chunk::is_valid(blob, index, &file) {
            return Some(file.slice(HEADER_BYTES..));
        }
        self.remove(group, blob, index);
        None
    }

    fn checksum(&self, group: GroupId, blob: BlobId, index: u32) -> Option<Checksum> {
        self.disk.header_reads.fetch_add(1, Ordering::Relaxed);
        let file = self.disk.files.lock().get(&(group, blob, index)).cloned()?;
        chunk::decode_header(file.first_chunk()?, file.len() as u64)
    }

    fn is_absent(&self, group: GroupId, blob: BlobId, index: u32) -> bool {
        !self.disk.files.lock().contains_key(&(group, blob, index))
    }

    fn remove(&self, group: GroupId, blob: BlobId, index: u32) {
        if !self.is_crashed() {
            self.disk.files.lock().remove(&(group, blob, index));
        }
    }

    fn for_each_chunk(
        &self,
        group: GroupId,
        visit: &mut dyn FnMut(BlobId, u32),
    ) -> Result<(), Error> {
        let files = self.disk.files.lock();
        let group_keys = files.keys().filter(|(key_group, ..)| *key_group == group);
        let chunks: Vec<_> = group_keys.map(|(_, blob, index)| (*blob, *index)).collect();
        drop(files);
        chunks.into_iter().for_each(|(blob, index)| visit(blob, index));
        Ok(())
    }

    fn drop_group(&self, group: GroupId) -> Result<(), Error> {
        if self.is_crashed() {
            return Err(Error::Closed);
        }
        self.disk.files.lock().retain(|(key_group, ..), _| *key_group != group);
        Ok(())
    }

    fn health(&self) -> StoreHealth {
        StoreHealth::Healthy
    }
}
