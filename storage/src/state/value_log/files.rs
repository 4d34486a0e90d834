//! The value files that there are, to read.

use std::{
    collections::BTreeMap,
    fs::{self, OpenOptions},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
};

use parking_lot::RwLock;

use super::format::{FILE_HEADER_BYTES, ValuePointer, ValueRecord};
use crate::{
    Error,
    error::io_error,
    file_cache::{FileCache, LazyFile},
    metrics,
};

const FILE_PREFIX: &str = "values.";

/// The files in a database's directory. Readers and the writer share it.
pub(crate) struct ValueLog {
    dir: PathBuf,
    files: RwLock<BTreeMap<u32, Arc<ValueFile>>>,
    open: Arc<FileCache>,
    /// The number of the next file: none is given twice by one process.
    next_file_id: AtomicU32,
}

struct ValueFile {
    file: LazyFile,
    /// What is in it.
    bytes: AtomicU64,
}

impl ValueFile {
    fn new(open: &Arc<FileCache>, path: &Path) -> Self {
        let file = LazyFile::new(open, path, OpenOptions::new().read(true));
        Self { file, bytes: AtomicU64::new(0) }
    }
}

impl ValueLog {
    /// Opens all that are in `dir`.
    pub(crate) fn open(dir: &Path) -> Result<Self, Error> {
        let (mut files, open) = (BTreeMap::new(), Arc::default());
        let entries = fs::read_dir(dir).map_err(|error| io_error("list", dir, error))?;
        for entry in entries {
            let path = entry.map_err(|error| io_error("list", dir, error))?.path();
            let Some(file_id) = parse_file_id(&path) else { continue };
            let file = ValueFile::new(&open, &path);
            let bytes = file.file.get().and_then(|file| Ok(file.metadata()?.len()));
            let bytes = bytes.map_err(|error| io_error("open", &path, error))?;
            file.bytes.store(bytes, Ordering::Relaxed);
            files.insert(file_id, Arc::new(file));
        }
        let next_file_id = files.keys().next_back().map_or(1, |last| last + 1);
        let (dir, files) = (dir.to_path_buf(), RwLock::new(files));
        let files = Self { dir, files, open, next_file_id: next_file_id.into() };
        files.update_metrics();
        Ok(files)
    }

    /// The path of the file of this number.
    pub(super) fn path(&self, file_id: u32) -> PathBuf {
        self.dir.join(format!("{FILE_PREFIX}{file_id:08x}"))
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// The number for another file.
    pub(super) fn next_file_id(&self) -> u32 {
        let next_file_id = self.next_file_id.fetch_add(1, Ordering::Relaxed);
        assert!(next_file_id < u32::MAX, "files are few");
        next_file_id
    }

    /// Takes a new file in.
    pub(super) fn add(&self, file_id: u32) {
        let file = ValueFile::new(&self.open, &self.path(file_id));
        let previous = self.files.write().insert(file_id, Arc::new(file));
        assert!(previous.is_none(), "value file {file_id} is there already");
    }

    /// Notes how much of a file is written.
    pub(super) fn set_file_bytes(&self, file_id: u32, bytes: u64) {
        if let Some(file) = self.get(file_id) {
            file.bytes.store(bytes, Ordering::Relaxed);
        }
        self.update_metrics();
    }

    /// The value there; `None` where the file is gone or ends before.
    pub(crate) fn read(&self, pointer: ValuePointer) -> io::Result<Option<Vec<u8>>> {
        let Some(file) = self.get(pointer.file_id) else { return Ok(None) };
        let mut value = vec![0; pointer.bytes as usize];
        match file.file.get()?.read_exact_at(&mut value, u64::from(pointer.offset)) {
            Ok(()) => Ok(Some(value)),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(crate) fn contains_file(&self, file_id: u32) -> bool {
        self.files.read().contains_key(&file_id)
    }

    /// Whether there is room for the value in the file that it is said to stand in.
    pub(crate) fn is_in_bounds(&self, pointer: ValuePointer) -> bool {
        let bytes = self.get(pointer.file_id).map(|file| file.bytes.load(Ordering::Relaxed));
        bytes.is_some_and(|bytes| pointer.end() <= bytes)
    }

    /// The records of a file, from the one at `at` on (0 for the first): one of them.
    pub(crate) fn record(&self, file_id: u32, offset: u64) -> Result<Option<ValueRecord>, Error> {
        let Some(file) = self.get(file_id) else { return Ok(None) };
        let offset = offset.max(FILE_HEADER_BYTES as u64);
        let bytes = file.bytes.load(Ordering::Relaxed);
        let record =
            file.file.get().and_then(|file| ValueRecord::read(&file, file_id, offset, bytes));
        record.map_err(|error| io_error("read", &self.path(file_id), error))
    }

    /// The bytes of each file.
    pub(crate) fn file_sizes(&self) -> BTreeMap<u32, u64> {
        let files = self.files.read();
        files.iter().map(|(file_id, file)| (*file_id, file.bytes.load(Ordering::Relaxed))).collect()
    }

    /// What they take on disk.
    pub(crate) fn bytes(&self) -> u64 {
        self.files.read().values().map(|file| file.bytes.load(Ordering::Relaxed)).sum()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.read().is_empty()
    }

    /// Unlinks a file that no row names. Who reads it meanwhile reads on.
    pub(crate) fn remove(&self, file_id: u32) -> Result<(), Error> {
        let path = self.path(file_id);
        let file = self.files.write().remove(&file_id);
        self.update_metrics();
        let result = file.map_or(Ok(()), |file| file.file.pin());
        result
            .and_then(|()| fs::remove_file(&path))
            .map_err(|error| io_error("remove", &path, error))
    }

    fn get(&self, file_id: u32) -> Option<Arc<ValueFile>> {
        self.files.read().get(&file_id).cloned()
    }

    fn update_metrics(&self) {
        metrics::value_files(self.files.read().len(), self.bytes());
    }
}

fn parse_file_id(path: &Path) -> Option<u32> {
    let digits = path.file_name()?.to_str()?.strip_prefix(FILE_PREFIX)?;
    (digits.len() == 8).then(|| u32::from_str_radix(digits, 16).ok())?
}
