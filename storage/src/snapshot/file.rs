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

use super::{
    backend::{ListedFile, PendingFile, ReadAt, SnapshotBackend},
    builder::SnapshotBuilder,
    engine::SnapshotStore,
};
use crate::{
    Error, GroupId, Keyring,
    error::{io_error, list_dir, sync_dir},
    file_cache::check_path,
};

impl SnapshotStore {
    /// Opens an unencrypted store in `dir`, creating the directory if needed. Deletes partial files
    /// from an earlier run and syncs the complete ones.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        Self::open_encrypted(dir, Keyring::unencrypted())
    }

    /// Opens the store like [`SnapshotStore::open`], but encrypts new snapshots with `keys`.
    pub fn open_encrypted(dir: &Path, keys: Keyring) -> Result<Self, Error> {
        fs::create_dir_all(dir).map_err(|error| io_error("create", dir, error))?;
        Self::new(FileBackend { dir: dir.to_path_buf(), is_read_only: false }, keys)
    }

    /// Opens an existing store, such as a backup, for reading. Opening leaves partial, old and
    /// corrupt files in place.
    pub fn open_read_only(dir: &Path, keys: Keyring) -> Result<Self, Error> {
        Self::new(FileBackend { dir: dir.to_path_buf(), is_read_only: true }, keys)
    }

    /// Starts a snapshot of `group` at the log position `applied`, whose rows the caller supplies.
    pub fn build(&self, group: GroupId, applied: Bytes) -> Result<SnapshotBuilder, Error> {
        SnapshotBuilder::new(&self.engine, group, applied)
    }
}

/// The directory of a [`SnapshotStore`].
struct FileBackend {
    dir: PathBuf,
    is_read_only: bool,
}

impl SnapshotBackend for FileBackend {
    fn list(&self) -> Result<Vec<ListedFile>, Error> {
        let mut files = Vec::new();
        for entry in list_dir(&self.dir)? {
            let entry = entry?;
            let path = entry.path();
            let Ok(name) = entry.file_name().into_string() else {
                continue;
            };
            if name.ends_with(".part") && !self.is_read_only {
                fs::remove_file(&path).map_err(|error| io_error("remove", &path, error))?;
            } else if name.ends_with(".snapshot") {
                let file = open(&path).map_err(|error| io_error("open", &path, error))?;
                file.file.sync_all().map_err(|error| io_error("fsync", &path, error))?;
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

    fn check_path(&self, path: &Path) -> io::Result<()> {
        check_path(&self.file, path)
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
    use crate::{GroupState, MemoryStateDisk, MemoryStore, StoreHealth};

    #[test]
    fn io_error_while_receiving_marks_store_as_failed() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = SnapshotStore::open(dir.path()).unwrap();
        let store = Arc::new(MemoryStore::open(&MemoryStateDisk::new()));
        let state = GroupState::open(store, GroupId(1)).unwrap();
        let frozen = state.write().freeze().unwrap();
        let info = snapshots.write(&state, frozen).unwrap();
        let mut receiver = snapshots.receive(info.group, info.applied.clone(), info.bytes).unwrap();
        receiver.append(0, snapshots.read_chunk(&info, 0, info.bytes as usize).unwrap()).unwrap();
        // The final rename fails.
        fs::remove_dir_all(dir.path()).unwrap();
        assert!(matches!(receiver.finish(), Err(crate::Error::Io { .. })));
        assert!(matches!(snapshots.health(), StoreHealth::FailSafe(_)));
    }

    #[test]
    fn snapshot_that_does_not_fit_leaves_store_healthy() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = SnapshotStore::open(dir.path()).unwrap();
        std::os::unix::fs::symlink("/dev/full", dir.path().join("0.part")).unwrap();
        let store = Arc::new(MemoryStore::open(&MemoryStateDisk::new()));
        let state = GroupState::open(store, GroupId(1)).unwrap();
        let freeze = || state.write().freeze().unwrap();
        assert!(snapshots.write(&state, freeze()).unwrap_err().is_out_of_space());
        assert!(matches!(snapshots.health(), StoreHealth::Healthy));
        snapshots.write(&state, freeze()).unwrap();
    }
}
