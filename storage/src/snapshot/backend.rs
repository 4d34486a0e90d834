//! Traits that abstract snapshot storage over real files and memory.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use crate::Error;

/// Random read access to a snapshot file.
pub(super) trait ReadAt: Send + Sync {
    fn bytes(&self) -> u64;

    fn read_exact_at(&self, out: &mut [u8], offset: u64) -> io::Result<()>;

    /// Hints that a byte range should be evicted from the page cache, so that the next read hits
    /// the disk.
    fn evict_cache(&self, offset: u64, bytes: u64) {
        let _ = (offset, bytes);
    }

    /// Fails unless `path` still names this file.
    fn check_path(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }
}

/// A snapshot file that is being written. It is deleted if dropped before it is published.
pub(super) trait PendingFile: Send {
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Returns a reader for the data written so far.
    fn reader(&self) -> io::Result<Arc<dyn ReadAt>>;

    /// Syncs the file's contents without publishing it.
    fn sync(&mut self) -> Result<(), Error>;

    /// Durably renames the synced file to `name`.
    fn publish(self: Box<Self>, name: &str) -> Result<(), Error>;
}

/// A published snapshot file and its name.
pub(super) struct ListedFile {
    pub(super) name: String,
    pub(super) file: Arc<dyn ReadAt>,
}

/// A directory of snapshots.
pub(super) trait SnapshotBackend: Send + Sync + 'static {
    /// Returns `true` if the store must start no threads, and has no disk that can fail.
    fn is_simulated(&self) -> bool {
        false
    }

    /// Makes later writes to a simulated disk fail. Has no effect on real files.
    #[cfg(feature = "test-util")]
    fn crash(&self) {}

    /// Lists the published snapshot files.
    fn list(&self) -> Result<Vec<ListedFile>, Error>;

    /// Creates a temporary file. `temp_id` distinguishes files that are written concurrently.
    fn create(&self, temp_id: u64) -> Result<Box<dyn PendingFile>, Error>;

    /// Deletes a completed snapshot file. A failure is only logged, because the next startup
    /// retries the deletion.
    fn remove(&self, name: &str);

    /// Moves a corrupt snapshot file out of use, so that [`SnapshotBackend::list`] no longer
    /// returns it.
    fn quarantine(&self, name: &str);

    /// Returns the path of the file `name`, for use in error messages.
    fn path(&self, name: &str) -> PathBuf;
}
