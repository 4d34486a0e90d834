//! The file operations of the log, behind a trait so that tests can make them fail.

use std::{
    collections::HashMap,
    fs::{self, File, OpenOptions},
    io,
    num::NonZeroU64,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
};

use parking_lot::Mutex;

use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate};

use crate::{
    file_cache::{FileCache, LazyFile},
    file_lock::lock,
};

/// An open file.
pub(super) trait DiskFile: Send + Sync {
    /// Fills `bytes` from `offset`.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Makes what was written durable.
    fn sync_data(&self) -> io::Result<()>;
    /// Makes what was written, and the size, durable.
    fn sync_all(&self) -> io::Result<()>;
    /// Cuts or extends the file.
    fn set_len(&self, bytes: u64) -> io::Result<()>;
    /// Begins to bring a part into memory, where that can be had.
    fn read_ahead(&self, offset: u64, bytes: u64) {
        let _ = (offset, bytes);
    }
    /// Lets the next read of a part come from the disk rather than from memory, where that can be
    /// had.
    fn drop_page_cache(&self, offset: u64, bytes: u64) {
        let _ = (offset, bytes);
    }
    /// The file's size.
    fn len(&self) -> io::Result<u64>;
}

/// Where the files are.
pub(super) trait Disk: Send + Sync {
    /// Makes `dir` where it is missing, durably.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;
    /// The names in `dir`.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Makes an empty file with `bytes` set aside for it.
    fn create(&self, path: &Path, bytes: u64) -> io::Result<Arc<dyn DiskFile>>;
    /// Opens a file to read and write. It stays readable for who holds it when its name is removed.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Opens a file and locks it against other processes as long as it is open.
    fn lock(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Renames a file.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Makes names in `dir` durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
}

/// The file system. There may be thousands of segments: what is opened is open only now and again.
#[derive(Debug, Default)]
pub(super) struct RealDisk {
    open: Arc<FileCache>,
    /// By their paths, as long as somebody holds them.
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
        // Advice: where it is not taken the read waits for the disk.
        let _ = fadvise(self, offset, NonZeroU64::new(bytes), Advice::WillNeed);
    }

    fn drop_page_cache(&self, offset: u64, bytes: u64) {
        // Advice: where it is not taken the read comes from memory.
        let _ = fadvise(self, offset, NonZeroU64::new(bytes), Advice::DontNeed);
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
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
}

impl Disk for RealDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        if dir.is_dir() {
            return Ok(());
        }
        fs::create_dir_all(dir)?;
        // Every directory above may be new too; syncing one that is not costs nothing.
        let ancestor = dir.ancestors().skip(1).filter(|ancestor| !ancestor.as_os_str().is_empty());
        ancestor
            .take_while(|ancestor| ancestor.is_dir())
            .try_for_each(|ancestor| self.sync_dir(ancestor))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let names = fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.file_name()));
        // A name that is not UTF-8 is none of ours.
        Ok(names
            .collect::<io::Result<Vec<_>>>()?
            .into_iter()
            .flat_map(|n| n.into_string())
            .collect())
    }

    fn create(&self, path: &Path, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(path)?;
        fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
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
