//! Read-only inspection of a stopped node's log.

use std::{fs::OpenOptions, io, path::Path, sync::Arc};

use super::open::inspect_segments;
use crate::{
    Error, Keyring,
    file_cache::{FileCache, LazyFile},
    log::{
        config::LogExpectations,
        disk::{Disk, DiskFile, RealDisk},
        report::RecoveryReport,
    },
};

/// Returns the report that opening the log in `dir` would produce, without writing or locking
/// anything. The caller must ensure that the node is stopped.
///
/// # Errors
/// Returns [`Error::Io`] if the files cannot be read, or [`Error::UnsupportedVersion`] if their
/// format is not supported.
pub fn inspect_log(
    dir: &Path,
    expectations: &LogExpectations,
    keys: &Keyring,
) -> Result<RecoveryReport, Error> {
    inspect_segments(&ReadOnlyDisk::default(), dir, expectations, keys)
}

/// A read-only implementation of the log's file system interface. Every operation that would modify
/// a file fails.
#[derive(Default)]
struct ReadOnlyDisk(Arc<FileCache>);

fn read_only_error<T>() -> io::Result<T> {
    Err(io::ErrorKind::ReadOnlyFilesystem.into())
}

impl Disk for ReadOnlyDisk {
    fn create_dir(&self, _dir: &Path) -> io::Result<()> {
        read_only_error()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealDisk::default().list(dir)
    }

    fn create(&self, _path: &Path, _bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        read_only_error()
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = LazyFile::new(&self.0, path, OpenOptions::new().read(true));
        file.get()?;
        Ok(Arc::new(file))
    }

    fn lock(&self, _path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        read_only_error()
    }

    fn rename(&self, _from: &Path, _to: &Path) -> io::Result<()> {
        read_only_error()
    }

    fn remove(&self, _path: &Path) -> io::Result<()> {
        read_only_error()
    }

    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        read_only_error()
    }
}
