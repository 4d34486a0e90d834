//! Tracks and reads the value files of a database.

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
    error::{io_error, list_dir},
    file_cache::{FileCache, LazyFile},
    metrics,
};

const FILE_PREFIX: &str = "values.";

/// The set of value files in a database directory, shared by readers and writers.
pub(crate) struct ValueLog {
    dir: PathBuf,
    files: RwLock<BTreeMap<u32, Arc<ValueFile>>>,
    open: Arc<FileCache>,
    /// Id of the next value file. A process never reuses an id.
    next_file_id: AtomicU32,
}

struct ValueFile {
    file: LazyFile,
    /// Number of bytes written to the file.
    bytes: AtomicU64,
}

impl ValueFile {
    fn new(open: &Arc<FileCache>, path: &Path) -> Self {
        let file = LazyFile::new(open, path, OpenOptions::new().read(true));
        Self { file, bytes: AtomicU64::new(0) }
    }
}

impl ValueLog {
    /// Opens all value files in `dir`.
    pub(crate) fn open(dir: &Path) -> Result<Self, Error> {
        let (mut files, open) = (BTreeMap::new(), Arc::default());
        for entry in list_dir(dir)? {
            let path = entry?.path();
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

    /// Returns the path of the value file with this id.
    pub(super) fn path(&self, file_id: u32) -> PathBuf {
        self.dir.join(format!("{FILE_PREFIX}{file_id:08x}"))
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Allocates an id for a new value file.
    pub(super) fn next_file_id(&self) -> u32 {
        let next_file_id = self.next_file_id.fetch_add(1, Ordering::Relaxed);
        assert!(next_file_id < u32::MAX, "value file ids are exhausted");
        next_file_id
    }

    /// Registers a newly created value file.
    pub(super) fn add(&self, file_id: u32) {
        let file = ValueFile::new(&self.open, &self.path(file_id));
        let previous = self.files.write().insert(file_id, Arc::new(file));
        assert!(previous.is_none(), "value file {file_id} already exists");
    }

    /// Records the number of bytes written to a file.
    pub(super) fn set_file_bytes(&self, file_id: u32, bytes: u64) {
        if let Some(file) = self.get(file_id) {
            file.bytes.store(bytes, Ordering::Relaxed);
        }
        self.update_metrics();
    }

    /// Reads the value at `pointer`. Returns `None` if the file is missing or too short.
    pub(crate) fn read(&self, pointer: ValuePointer) -> io::Result<Option<Vec<u8>>> {
        let Some(file) = self.get(pointer.file_id) else { return Ok(None) };
        let mut value = vec![0; pointer.bytes as usize];
        match file.file.get()?.read_exact_at(&mut value, u64::from(pointer.offset)) {
            Ok(()) => Ok(Some(value)),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Reads the value at `pointer` if the operating system has it in memory. Returns `None`
    /// otherwise, and after any error, which [`Self::read`] then reports.
    pub(crate) fn read_from_memory(&self, pointer: ValuePointer) -> Option<Vec<u8>> {
        let file = self.get(pointer.file_id)?.file.get().ok()?;
        let mut value = vec![0; pointer.bytes()];
        heliograph_platform::read_if_cached(&file, &mut value, pointer.offset.into())
            .then_some(value)
    }

    pub(crate) fn contains_file(&self, file_id: u32) -> bool {
        self.files.read().contains_key(&file_id)
    }

    /// Returns `true` if the pointer's file exists and is long enough to contain the value.
    pub(crate) fn is_in_bounds(&self, pointer: ValuePointer) -> bool {
        let bytes = self.get(pointer.file_id).map(|file| file.bytes.load(Ordering::Relaxed));
        bytes.is_some_and(|bytes| pointer.end() <= bytes)
    }

    /// Reads the record at `offset` in a file, where 0 means the first record. Returns `None` if no
    /// valid record is there.
    pub(crate) fn record(&self, file_id: u32, offset: u64) -> Result<Option<ValueRecord>, Error> {
        let Some(file) = self.get(file_id) else { return Ok(None) };
        let offset = offset.max(FILE_HEADER_BYTES as u64);
        let bytes = file.bytes.load(Ordering::Relaxed);
        let record =
            file.file.get().and_then(|file| ValueRecord::read(&file, file_id, offset, bytes));
        record.map_err(|error| io_error("read", &self.path(file_id), error))
    }

    /// Returns the size of each value file in bytes, indexed by file id.
    pub(crate) fn file_sizes(&self) -> BTreeMap<u32, u64> {
        let files = self.files.read();
        files.iter().map(|(file_id, file)| (*file_id, file.bytes.load(Ordering::Relaxed))).collect()
    }

    /// Returns the total size of all value files in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.files.read().values().map(|file| file.bytes.load(Ordering::Relaxed)).sum()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.read().is_empty()
    }

    /// Deletes an unreferenced value file. Reads in progress can still finish.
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
