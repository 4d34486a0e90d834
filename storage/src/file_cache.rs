//! A bounded cache of open files, which limits the number of file descriptors in use.

use std::{
    collections::VecDeque,
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock, Weak},
};

use parking_lot::Mutex;

/// Maximum number of open files per cache. Reopening an evicted file takes only a few microseconds.
pub(crate) const MAX_OPEN_FILES: usize = 48;

/// Holds an open file until the cache evicts it.
type FileSlot = Mutex<Option<Arc<File>>>;

/// FIFO cache of open files. The file that was opened first is evicted first.
#[derive(Debug, Default)]
pub(crate) struct FileCache(Mutex<VecDeque<Weak<FileSlot>>>);

impl FileCache {
    /// Adds a newly opened file, and closes the oldest file if the cache is full.
    fn insert(&self, slot: &Arc<FileSlot>) {
        let evicted = {
            let mut open = self.0.lock();
            open.push_back(Arc::downgrade(slot));
            if open.len() > MAX_OPEN_FILES { open.pop_front() } else { None }
        };
        if let Some(evicted) = evicted.and_then(|evicted| evicted.upgrade()) {
            // Reads in progress hold their own `Arc`, so the file stays open until they finish.
            *evicted.lock() = None;
        }
    }
}

/// A file that is opened on demand and may be closed by the cache between uses.
#[derive(Debug)]
pub(crate) struct LazyFile {
    path: PathBuf,
    options: OpenOptions,
    slot: Arc<FileSlot>,
    /// A handle that is never evicted, because the file is deleted and cannot be reopened.
    pinned: OnceLock<Arc<File>>,
    cache: Arc<FileCache>,
}

impl LazyFile {
    /// Creates a file handle that opens `path` on first use, through `cache`. The cache may close
    /// the file at any time, so the file must remain at `path` until [`LazyFile::pin`] is called.
    pub(crate) fn new(cache: &Arc<FileCache>, path: &Path, options: &OpenOptions) -> Self {
        Self {
            path: path.to_owned(),
            options: options.clone(),
            slot: Arc::default(),
            pinned: OnceLock::new(),
            cache: Arc::clone(cache),
        }
    }

    /// Returns the file handle, opening the file if necessary.
    pub(crate) fn get(&self) -> io::Result<Arc<File>> {
        if let Some(pinned) = self.pinned.get() {
            return Ok(Arc::clone(pinned));
        }
        let file = {
            let mut slot = self.slot.lock();
            if let Some(file) = &*slot {
                return Ok(Arc::clone(file));
            }
            Arc::clone(slot.insert(Arc::new(self.options.open(&self.path)?)))
        };
        self.cache.insert(&self.slot);
        Ok(file)
    }

    /// Keeps the file open permanently. Call this before deleting the file so that existing readers
    /// can continue.
    pub(crate) fn pin(&self) -> io::Result<()> {
        let file = self.get()?;
        self.pinned.get_or_init(|| file);
        Ok(())
    }
}

/// Fails unless `path` still names `file`. An open file stays usable after it was deleted or
/// replaced, but the next start would not find its data.
pub(crate) fn check_path(file: &File, path: &Path) -> io::Result<()> {
    let (open, named) = (file.metadata()?, fs::metadata(path)?);
    if (open.dev(), open.ino()) != (named.dev(), named.ino()) {
        return Err(io::Error::other("the file was replaced"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;

    fn count_open_files(dir: &Path) -> usize {
        let links = fs::read_dir("/proc/self/fd").unwrap();
        let targets = links.filter_map(|link| fs::read_link(link.unwrap().path()).ok());
        targets.filter(|target| target.starts_with(dir)).count()
    }

    #[test]
    fn open_file_count_is_bounded_and_pinned_file_stays_readable() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Arc::new(FileCache::default());
        let files: Vec<LazyFile> = (0..3 * MAX_OPEN_FILES)
            .map(|number| {
                let path = dir.path().join(number.to_string());
                fs::write(&path, [number as u8]).unwrap();
                LazyFile::new(&cache, &path, OpenOptions::new().read(true))
            })
            .collect();
        assert_eq!(count_open_files(dir.path()), 0);
        let mut byte = [0];
        for _ in 0..2 {
            for (number, file) in files.iter().enumerate() {
                file.get().unwrap().read_exact_at(&mut byte, 0).unwrap();
                assert_eq!(byte, [number as u8]);
                assert!(count_open_files(dir.path()) <= MAX_OPEN_FILES);
            }
        }
        assert_eq!(count_open_files(dir.path()), MAX_OPEN_FILES);
        // Check that `pin` keeps a deleted file readable, even after the cache has opened many
        // other files.
        files[0].pin().unwrap();
        fs::remove_file(dir.path().join("0")).unwrap();
        files.iter().skip(1).for_each(|file| drop(file.get().unwrap()));
        files[0].get().unwrap().read_exact_at(&mut byte, 0).unwrap();
        assert_eq!(byte, [0]);
        drop(files);
        assert_eq!(count_open_files(dir.path()), 0);
    }
}
