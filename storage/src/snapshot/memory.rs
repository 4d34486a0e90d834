//! In-memory snapshot store for tests and simulations. Data that survives a crash is kept in a
//! [`MemorySnapshotDisk`].

use std::{
    collections::BTreeMap,
    io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{
    backend::{ListedFile, PendingFile, ReadAt, SnapshotBackend},
    engine::SnapshotStore,
};
use crate::{Error, Keyring};

/// Simulated disk that outlives a [`SnapshotStore`]. Tests can inspect, corrupt and reopen it.
#[derive(Clone, Debug, Default)]
pub struct MemorySnapshotDisk {
    files: Arc<Mutex<BTreeMap<String, Bytes>>>,
}

impl MemorySnapshotDisk {
    /// Creates a simulated disk without any snapshot files.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a copy of all files, indexed by name.
    pub fn files(&self) -> BTreeMap<String, Bytes> {
        self.files.lock().clone()
    }

    /// Replaces a file's contents to simulate corruption.
    pub fn overwrite(&self, name: &str, content: Bytes) {
        self.files.lock().insert(name.to_owned(), content);
    }

    /// Deletes all files to simulate a replaced disk.
    pub fn wipe(&self) {
        self.files.lock().clear();
    }
}

impl SnapshotStore {
    /// Opens an unencrypted store backed by `disk`.
    pub fn open_memory(disk: &MemorySnapshotDisk) -> Result<Self, Error> {
        Self::open_memory_encrypted(disk, Keyring::unencrypted())
    }

    /// Like [`SnapshotStore::open_memory`], but encrypts new snapshots with `keys`.
    pub fn open_memory_encrypted(disk: &MemorySnapshotDisk, keys: Keyring) -> Result<Self, Error> {
        Self::new(MemoryBackend { disk: disk.clone(), is_crashed: Arc::default() }, keys)
    }

    /// Simulates a crash of an in-memory store. Later writes fail with [`Error::Closed`]. Completed
    /// snapshot files remain on the simulated disk.
    pub fn crash(&self) {
        self.engine.backend.crash();
    }
}

/// The simulated directory of a [`SnapshotStore`].
struct MemoryBackend {
    disk: MemorySnapshotDisk,
    is_crashed: Arc<AtomicBool>,
}

impl SnapshotBackend for MemoryBackend {
    fn is_simulated(&self) -> bool {
        true
    }

    fn crash(&self) {
        self.is_crashed.store(true, Ordering::SeqCst);
    }

    fn list(&self) -> Result<Vec<ListedFile>, Error> {
        let files = self.disk.files.lock();
        let to_entry = |(name, content): (&String, &Bytes)| ListedFile {
            name: name.clone(),
            file: Arc::new(content.clone()),
        };
        Ok(files.iter().map(to_entry).collect())
    }

    fn create(&self, _temp_id: u64) -> Result<Box<dyn PendingFile>, Error> {
        let content = Vec::new();
        let disk = self.disk.clone();
        Ok(Box::new(MemoryPendingFile { disk, is_crashed: self.is_crashed.clone(), content }))
    }

    fn remove(&self, name: &str) {
        self.disk.files.lock().remove(name);
    }

    fn quarantine(&self, name: &str) {
        let mut files = self.disk.files.lock();
        if let Some(content) = files.remove(name) {
            files.insert(name.replace(".snapshot", ".damaged"), content);
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        PathBuf::from(name)
    }
}

struct MemoryPendingFile {
    disk: MemorySnapshotDisk,
    is_crashed: Arc<AtomicBool>,
    content: Vec<u8>,
}

impl PendingFile for MemoryPendingFile {
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.content.extend_from_slice(bytes);
        Ok(())
    }

    fn reader(&self) -> io::Result<Arc<dyn ReadAt>> {
        Ok(Arc::new(Bytes::copy_from_slice(&self.content)))
    }

    fn sync(&mut self) -> Result<(), Error> {
        Ok(())
    }

    fn publish(self: Box<Self>, name: &str) -> Result<(), Error> {
        if self.is_crashed.load(Ordering::SeqCst) {
            return Err(Error::Closed);
        }
        self.disk.files.lock().insert(name.to_owned(), Bytes::from(self.content));
        Ok(())
    }
}

impl ReadAt for Bytes {
    fn bytes(&self) -> u64 {
        self.len() as u64
    }

    fn read_exact_at(&self, out: &mut [u8], offset: u64) -> io::Result<()> {
        let start = offset as usize;
        let Some(slice) = self.get(start..start + out.len()) else {
            return Err(io::ErrorKind::UnexpectedEof.into());
        };
        out.copy_from_slice(slice);
        Ok(())
    }
}
