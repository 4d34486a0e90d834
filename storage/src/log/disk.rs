//! The file operations of the log, behind a trait so that tests can make them fail.

use std::{
    collections::HashMap,
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
};

use parking_lot::Mutex;

use heliograph_platform as platform;

use crate::{
    file_cache::{FileCache, LazyFile, check_path},
    file_lock::lock,
};

/// An open log file, real or simulated.
pub(super) trait DiskFile: Send + Sync {
    /// Reads exactly `bytes.len()` bytes at `offset`.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Syncs the file's data to disk (`fdatasync`).
    fn sync_data(&self) -> io::Result<()>;
    /// Syncs the file's data and metadata to disk (`fsync`).
    fn sync_all(&self) -> io::Result<()>;
    /// Truncates or extends the file to `bytes` bytes.
    fn set_len(&self, bytes: u64) -> io::Result<()>;
    /// Hints that a byte range should be prefetched into the page cache.
    fn read_ahead(&self, offset: u64, bytes: u64) {
        let _ = (offset, bytes);
    }
    /// Hints that a byte range should be evicted from the page cache, so that the next read hits
    /// the disk.
    fn drop_page_cache(&self, offset: u64, bytes: u64) {
        let _ = (offset, bytes);
    }
    /// Returns the file's size in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Fails unless `path` still names this file.
    fn check_path(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }
}

/// The file system that stores the log, real or simulated.
pub(super) trait Disk: Send + Sync {
    /// Durably creates `dir` if it does not exist.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;
    /// Returns the file names in `dir`.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Creates a file and preallocates `bytes` bytes for it.
    fn create(&self, path: &Path, bytes: u64) -> io::Result<Arc<dyn DiskFile>>;
    /// Opens a file for reading and writing. The handle stays readable after the file is deleted.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Opens a file and locks it exclusively until the handle is dropped.
    fn lock(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Renames a file.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Syncs `dir` so that file creations, renames and deletions are durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
}

/// The real file system. Files are opened through a bounded cache because there may be thousands of
/// segments.
#[derive(Debug, Default)]
pub(super) struct RealDisk {
    open: Arc<FileCache>,
    /// The file handles that the log still uses, indexed by file path.
    files: Mutex<HashMap<PathBuf, Weak<LazyFile>>>,
}

impl DiskFile for File {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        FileExt::read_exact_at(self, bytes, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        FileExt::write_all_at(self, bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        File::sync_data(self)
    }

    fn sync_all(&self) -> io::Result<()> {
        File::sync_all(self)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        File::set_len(self, bytes)
    }

    fn read_ahead(&self, offset: u64, bytes: u64) {
        platform::prefetch(self, offset, bytes);
    }

    fn drop_page_cache(&self, offset: u64, bytes: u64) {
        platform::evict_from_cache(self, offset, bytes);
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn check_path(&self, path: &Path) -> io::Result<()> {
        check_path(self, path)
    }
}

impl DiskFile for LazyFile {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        DiskFile::read_at(&*self.get()?, bytes, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        DiskFile::write_at(&*self.get()?, bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.get()?.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.get()?.sync_all()
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.get()?.set_len(bytes)
    }

    fn read_ahead(&self, offset: u64, bytes: u64) {
        if let Ok(file) = self.get() {
            file.read_ahead(offset, bytes);
        }
    }

    fn drop_page_cache(&self, offset: u64, bytes: u64) {
        if let Ok(file) = self.get() {
            file.drop_page_cache(offset, bytes);
        }
    }

    fn len(&self) -> io::Result<u64> {
        self.get()?.len()
    }

    fn check_path(&self, path: &Path) -> io::Result<()> {
        check_path(&*self.get()?, path)
    }
}

impl Disk for RealDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        if dir.is_dir() {
            return Ok(());
        }
        fs::create_dir_all(dir)?;
        // Any parent directory may be new too, and syncing an unchanged directory is cheap.
        let ancestor = dir.ancestors().skip(1).filter(|ancestor| !ancestor.as_os_str().is_empty());
        ancestor
            .take_while(|ancestor| ancestor.is_dir())
            .try_for_each(|ancestor| self.sync_dir(ancestor))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let names = fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.file_name()));
        // Skip file names that are not UTF-8, since the log never creates them.
        Ok(names
            .collect::<io::Result<Vec<_>>>()?
            .into_iter()
            .flat_map(|n| n.into_string())
            .collect())
    }

    fn create(&self, path: &Path, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(path)?;
        platform::preallocate(&file, bytes)?;
        Ok(Arc::new(file))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = LazyFile::new(&self.open, path, OpenOptions::new().read(true).write(true));
        let file = Arc::new(file);
        file.get()?;
        self.files.lock().insert(path.to_owned(), Arc::downgrade(&file));
        Ok(file)
    }

    fn lock(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(path)?;
        lock(&file)?;
        Ok(Arc::new(file))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let shared_file = self.files.lock().remove(path);
        if let Some(shared_file) = shared_file.and_then(|shared_file| shared_file.upgrade()) {
            shared_file.pin()?;
        }
        fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }
}
