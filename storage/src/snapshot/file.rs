//! File-based snapshot store. Each snapshot is written to `NUMBER.part`, then renamed to
//! `GROUP-ID.snapshot`.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{
    backend::{ListedFile, PendingFile, ReadAt, SnapshotBackend},
    builder::SnapshotBuilder,
    engine::SnapshotEngine,
    receiver::BlockReceiver,
    store::{SnapshotInfo, SnapshotReceiver, SnapshotStore},
};
use crate::{
    Error, GroupId, GroupState, Keyring, PendingCheckpoint, ScrubStep, StoreHealth,
    error::{io_error, sync_dir},
    low_priority::run_low_priority,
};

/// A snapshot store that keeps its files in one directory.
pub struct FileSnapshots {
    engine: Arc<SnapshotEngine>,
    /// The first I/O error that occurred while writing a snapshot. After such an error, the
    /// snapshot store reports its health as failed.
    first_error: Mutex<Option<Error>>,
}

impl FileSnapshots {
    /// Opens an unencrypted store in `dir`, creating the directory if needed. Deletes partial files
    /// from an earlier run and syncs the complete ones.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        Self::open_encrypted(dir, Keyring::unencrypted())
    }

    /// Opens the store like [`FileSnapshots::open`], but encrypts new snapshots with `keys`.
    pub fn open_encrypted(dir: &Path, keys: Keyring) -> Result<Self, Error> {
        fs::create_dir_all(dir).map_err(|error| io_error("create", dir, error))?;
        Self::open_backend(FileBackend { dir: dir.to_path_buf(), is_read_only: false }, keys)
    }

    /// Opens an existing store, such as a backup, for reading. Opening leaves partial, old and
    /// corrupt files in place.
    pub fn open_read_only(dir: &Path, keys: Keyring) -> Result<Self, Error> {
        Self::open_backend(FileBackend { dir: dir.to_path_buf(), is_read_only: true }, keys)
    }

    /// Starts a snapshot of `group` at the log position `applied`, whose rows the caller supplies.
    pub fn build(&self, group: GroupId, applied: Bytes) -> Result<SnapshotBuilder, Error> {
        SnapshotBuilder::new(&self.engine, group, applied)
    }

    fn open_backend(backend: FileBackend, keys: Keyring) -> Result<Self, Error> {
        let engine = SnapshotEngine::open(Box::new(backend), keys)?;
        Ok(Self { engine, first_error: Mutex::new(None) })
    }

    fn record_io_error(&self, error: &Error) {
        // A snapshot that did not fit is deleted, and the previous snapshot stays valid.
        if matches!(error, Error::Io { .. }) && !error.is_out_of_space() {
            tracing::error!(%error, "failed to write snapshot, marking the disk as failed");
            self.first_error.lock().get_or_insert(error.clone());
        }
    }
}

impl SnapshotStore for FileSnapshots {
    fn current(&self, group: GroupId) -> Option<SnapshotInfo> {
        self.engine.current(group)
    }

    fn write(&self, state: &GroupState, frozen: PendingCheckpoint) -> Result<SnapshotInfo, Error> {
        // Write the snapshot on a low-priority thread. Decrypting and re-encrypting all rows takes
        // seconds of CPU time, which would otherwise delay client requests.
        let result = run_low_priority("snapshot", || self.engine.write(state, frozen));
        result.inspect_err(|error| self.record_io_error(error))
    }

    fn copy(&self, info: &SnapshotInfo, to: GroupId) -> Result<SnapshotInfo, Error> {
        let result = run_low_priority("snapshot", || self.engine.copy(info, to));
        result.inspect_err(|error| self.record_io_error(error))
    }

    fn read_chunk(&self, info: &SnapshotInfo, offset: u64, len: usize) -> Result<Bytes, Error> {
        self.engine.read_chunk(info, offset, len)
    }

    fn receive(
        &self,
        group: GroupId,
        applied: Bytes,
        bytes: u64,
    ) -> Result<Box<dyn SnapshotReceiver>, Error> {
        BlockReceiver::start(&self.engine, group, applied, bytes)
            .inspect_err(|error| self.record_io_error(error))
    }

    fn install(&self, state: &GroupState, info: &SnapshotInfo) -> Result<(), Error> {
        self.engine.install(state, info)
    }

    fn verify(&self, info: &SnapshotInfo) -> Result<(), Error> {
        self.engine.verify(info)
    }

    fn for_each_row(
        &self,
        info: &SnapshotInfo,
        visit: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<(), Error> {
        self.engine.for_each_row(info, visit)
    }

    fn scrub(&self, info: &SnapshotInfo, offset: u64, len: usize) -> Result<ScrubStep, Error> {
        self.engine.scrub(info, offset, len)
    }

    fn remove(&self, group: GroupId) {
        self.engine.remove(group);
    }

    fn health(&self) -> StoreHealth {
        self.first_error.lock().clone().map_or(StoreHealth::Healthy, StoreHealth::FailSafe)
    }
}

struct FileBackend {
    dir: PathBuf,
    is_read_only: bool,
}

impl SnapshotBackend for FileBackend {
    fn list(&self) -> Result<Vec<ListedFile>, Error> {
        let entries =
            fs::read_dir(&self.dir).map_err(|error| io_error("list", &self.dir, error))?;
        let mut files = Vec::new();
        for entry in entries {
            let entry = entry.map_err(|error| io_error("list", &self.dir, error))?;
            let path = entry.path();
            let Ok(name) = entry.file_name().into_string() else {
                continue;
            };
            if name.ends_with(".part") && !self.is_read_only {
                fs::remove_file(&path).map_err(|error| io_error("remove", &path, error))?;
            } else if name.ends_with(".snapshot") {
                let file = open(&path).map_err(|error| io_error("open", &path, error))?;
                file.sync().map_err(|error| io_error("fsync", &path, error))?;
                files.push(ListedFile { name, file: Arc::new(file) });
            }
        }
        sync_dir(&self.dir)?;
        Ok(files)
    }

    fn create(&self, temp_id: u64) -> Result<Box<dyn PendingFile>, Error> {
        let path = self.dir.join(format!("{temp_id}.part"));
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).truncate(true).open(&path);
        let file = file.map_err(|error| io_error("create", &path, error))?;
        Ok(Box::new(TempFile { dir: self.dir.clone(), path, file, is_published: false }))
    }

    fn remove(&self, name: &str) {
        if self.is_read_only {
            return;
        }
        let path = self.dir.join(name);
        if let Err(error) = fs::remove_file(&path) {
            tracing::warn!(
                %error, ?path,
                "failed to delete old snapshot, will retry at next startup"
            );
        }
    }

    fn quarantine(&self, name: &str) {
        if self.is_read_only {
            return;
        }
        let path = self.dir.join(name);
        if let Err(error) = fs::rename(&path, path.with_extension("damaged")) {
            tracing::warn!(%error, ?path, "failed to quarantine corrupt snapshot");
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }
}

struct TempFile {
    dir: PathBuf,
    path: PathBuf,
    file: File,
    is_published: bool,
}

impl PendingFile for TempFile {
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)
    }

    fn reader(&self) -> io::Result<Arc<dyn ReadAt>> {
        Ok(Arc::new(open(&self.path)?))
    }

    fn sync(&mut self) -> Result<(), Error> {
        self.file.sync_all().map_err(|error| io_error("fsync", &self.path, error))
    }

    fn publish(mut self: Box<Self>, name: &str) -> Result<(), Error> {
        let target = self.dir.join(name);
        fs::rename(&self.path, &target).map_err(|error| io_error("rename", &target, error))?;
        self.is_published = true;
        sync_dir(&self.dir)
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        if self.is_published {
            return;
        }
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!(
                %error, path = ?self.path,
                "failed to delete partial snapshot, will retry at next startup"
            );
        }
    }
}

/// An open snapshot file and its length.
pub(super) struct OpenFile {
    file: File,
    bytes: u64,
}

impl OpenFile {
    fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }
}

impl ReadAt for OpenFile {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read_exact_at(&self, out: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(out, offset)
    }

    fn evict_cache(&self, offset: u64, bytes: u64) {
        heliograph_platform::evict_from_cache(&self.file, offset, bytes);
    }
}

pub(super) fn open(path: &Path) -> io::Result<OpenFile> {
    let file = File::open(path)?;
    let bytes = file.metadata()?.len();
    Ok(OpenFile { file, bytes })
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use crate::{MemoryStateDisk, MemoryStore};

    #[test]
    fn snapshot_that_does_not_fit_leaves_store_healthy() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = FileSnapshots::open(dir.path()).unwrap();
        std::os::unix::fs::symlink("/dev/full", dir.path().join("0.part")).unwrap();
        let store = Arc::new(MemoryStore::open(&MemoryStateDisk::new()));
        let state = GroupState::open(store, GroupId(1)).unwrap();
        let freeze = || state.write().freeze().unwrap();
        assert!(snapshots.write(&state, freeze()).unwrap_err().is_out_of_space());
        assert!(matches!(snapshots.health(), StoreHealth::Healthy));
        snapshots.write(&state, freeze()).unwrap();
    }
}
