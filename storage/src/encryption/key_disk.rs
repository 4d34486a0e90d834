//! Storage backends for key files: a directory, or memory.
//!
//! The *key record* in the data directory lists the keys, and marks those that the data needs. A
//! key is listed before it is created, marked after it is durable and before it is used, and
//! unmarked before it is destroyed. Every power loss therefore leaves a matching pair of
//! directories.
//!
//! The record consists of little-endian `u32` values: the id, the writer id and the mark (0 or 1)
//! of each key, and then a CRC-32C.

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;
use zeroize::Zeroizing;

use super::{
    key_file::{KeyFile, KeyFileError, UNKNOWN_WRITER},
    wrapping::WrappingKeys,
};
use crate::{
    Error,
    error::{io_error, list_dir, sync_dir},
    file_lock::lock,
};

const SUFFIX: &str = ".key";
/// Extra suffix of a key file that is not yet durable. Such a key has never encrypted any data.
const TEMP_SUFFIX: &str = ".new";
/// Name of the lock file that prevents two nodes from sharing a key directory.
const LOCK_FILE: &str = "lock";
/// Maximum bytes read from a key file. Valid files are under 100 bytes, and a large stray file must
/// not be loaded into memory.
const MAX_READ_BYTES: u64 = 4096;

/// Names of the key record in the data directory. There are two copies, so that one corrupt file
/// neither prevents the start nor weakens the checks.
const KEY_RECORD_FILES: [&str; 2] = ["key-record", "key-record-copy"];

/// A key id and the raw contents of its file.
pub(super) type RawKeyFile = (u32, Zeroizing<Vec<u8>>);

/// Storage backend for key files.
pub(super) trait KeyDisk: Send + Sync {
    /// Returns all key files with their ids, and deletes leftover temporary files.
    fn list(&self) -> Result<Vec<RawKeyFile>, Error>;

    /// Creates or atomically replaces a key file, which is durable when this returns.
    fn create(&self, key_id: u32, content: &[u8]) -> Result<(), Error>;

    /// Durably overwrites a key file with `filler`, then deletes it. Succeeds if the file does not
    /// exist.
    fn destroy(&self, key_id: u32, filler: &[u8]) -> Result<(), Error>;

    /// Writes a key file again if it was deleted or changed since this process read or wrote it.
    /// Returns its content, or `None` if the disk keeps no copy.
    fn repair(&self, _key_id: u32) -> Result<Option<Zeroizing<Vec<u8>>>, Error> {
        Ok(None)
    }

    /// Durably replaces the key record, if the disk has one. It lists the existing keys, and the
    /// `pending` key that is about to be created.
    fn record(&self, _needed: &[u32], _pending: Option<&KeyFile>) -> Result<(), Error> {
        Ok(())
    }

    /// Returns the path of a key file, for use in error messages.
    fn path(&self, key_id: u32) -> PathBuf;
}

/// Returns whether the keys in `dir` belong to the data directory with the key record `record`.
/// Without a record, keys must exist exactly if the data directory `has_data`.
///
/// # Errors
/// Fails if `dir` exists and cannot be listed.
pub fn keys_match(dir: &Path, record: Option<&KeyRecord>, has_data: bool) -> io::Result<bool> {
    let ids: Vec<u32> = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries?.flatten().filter_map(|it| key_id(it.file_name().to_str()?)).collect(),
    };
    let Some(KeyRecord(keys)) = record else { return Ok(ids.is_empty() != has_data) };
    let newest = keys.iter().filter(|(_, key)| key.is_needed).map(|(id, _)| *id).max();
    let belongs = |id: &u32| {
        // An unlisted older key is being destroyed. A newer one belongs to another copy of the data.
        let Some(key) = keys.get(id) else { return Some(*id) < newest };
        let content = read_key_file(&key_path(dir, *id)).unwrap_or_default();
        let writers = [key.writer_id, KeyFile::read_writer_id(&content)];
        writers[0] == writers[1] || writers.contains(&UNKNOWN_WRITER)
    };
    Ok(newest.is_none_or(|newest| ids.contains(&newest)) && ids.iter().all(belongs))
}

/// Returns the path of a key in `dir` that the data needs, but that is missing or corrupt. A
/// corrupt file does not count if the node `can_reseed` its data from other replicas.
pub fn find_lost_key(dir: &Path, record: &KeyRecord, can_reseed: bool) -> Option<PathBuf> {
    record.0.iter().filter(|(_, key)| key.is_needed).find_map(|(&id, _)| {
        let path = key_path(dir, id);
        // Opening the keyring fails for the other errors, before it changes any data.
        let is_lost = match read_key_file(&path) {
            Ok(_) if can_reseed => false,
            Ok(content) => match KeyFile::decode(&content, &WrappingKeys::default()) {
                Ok((file, _)) => file.id != id,
                Err(error) => matches!(error, KeyFileError::Invalid | KeyFileError::Destroyed),
            },
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };
        is_lost.then_some(path)
    })
}

/// The entries of a valid key record by key id.
pub struct KeyRecord(BTreeMap<u32, RecordedKey>);

/// An entry of the key record.
struct RecordedKey {
    writer_id: u32,
    is_needed: bool,
}

/// Returns the first intact copy of the key record in `data_dir`, or `None` if no copy exists.
///
/// # Errors
/// Fails if no existing copy is intact. The kind is [`io::ErrorKind::InvalidData`] for corruption.
pub fn read_key_record(data_dir: &Path) -> io::Result<Option<KeyRecord>> {
    let mut result = Ok(None);
    for file in KEY_RECORD_FILES {
        let read = fs::read(data_dir.join(file));
        match read.and_then(|it| decode_record(&it).ok_or(io::ErrorKind::InvalidData.into())) {
            Ok(keys) => return Ok(Some(KeyRecord(keys))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(file, %error, "key record is corrupt or unreadable");
                result = Err(error);
            }
        }
    }
    result
}

/// Returns the entries of a valid key record by key id.
fn decode_record(record: &[u8]) -> Option<BTreeMap<u32, RecordedKey>> {
    let (content, crc) = record.split_last_chunk::<4>()?;
    let entries = content.as_chunks::<4>().0.as_chunks::<3>().0.iter().map(|entry| {
        let [id, writer_id, mark] = entry.map(u32::from_le_bytes);
        (id, RecordedKey { writer_id, is_needed: mark != 0 })
    });
    (crc32c::crc32c(content) == u32::from_le_bytes(*crc)).then(|| entries.collect())
}

/// Copies a stopped node's key files into memory without modifying the directory.
pub(super) fn load_into_memory(dir: &Path) -> Result<MemoryKeyDisk, Error> {
    let list_error = |source| io_error("list", dir, source);
    let disk = MemoryKeyDisk::new();
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(disk),
        entries => entries.map_err(list_error)?,
    };
    for entry in entries {
        let entry = entry.map_err(list_error)?;
        let Some(key_id) = entry.file_name().to_str().and_then(key_id) else { continue };
        let path = entry.path();
        let content = read_key_file(&path).map_err(|source| io_error("read", &path, source))?;
        disk.create(key_id, &content)?;
    }
    Ok(disk)
}

/// A directory of key files that only the current user can read.
pub(super) struct KeyDir {
    dir: PathBuf,
    /// The content that each key file should have.
    copies: Mutex<BTreeMap<u32, Zeroizing<Vec<u8>>>>,
    /// The open directory, and the exclusive lock that keeps other processes out of it.
    handles: Mutex<[File; 2]>,
    parent_id: Option<FileId>,
    /// The data directory, which holds the key record.
    data_dir: Option<(PathBuf, Option<FileId>)>,
}

/// The device and inode numbers of a file.
type FileId = (u64, u64);

fn file_id(metadata: io::Result<fs::Metadata>) -> Option<FileId> {
    metadata.ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

fn replaced_error(dir: &Path) -> Error {
    io_error("write", dir, io::Error::other("the directory was replaced or unmounted"))
}

impl KeyDir {
    pub(super) fn open(dir: &Path, data_dir: Option<&Path>) -> Result<KeyDir, Error> {
        let handles = Mutex::new(Self::create_and_lock(dir)?);
        let parent_id = file_id(fs::metadata(dir.join("..")));
        let data_dir = data_dir.map(|path| (path.to_owned(), file_id(fs::metadata(path))));
        Ok(KeyDir { dir: dir.to_owned(), copies: Mutex::default(), handles, parent_id, data_dir })
    }

    /// Fails unless the path still leads to the directory that was opened. Creates a deleted
    /// directory again, but only in the same parent directory and on the same volume.
    fn ensure_own_dir(&self) -> Result<(), Error> {
        let mut handles = self.handles.lock();
        let own = file_id(handles[0].metadata());
        if file_id(fs::metadata(&self.dir)) == own {
            return Ok(());
        }
        let parent = self.dir.parent().and_then(|parent| file_id(fs::metadata(parent)));
        let is_same_place = parent == self.parent_id && parent.unzip().0 == own.unzip().0;
        // `remove_dir` fails for a mount point, and for a directory with files.
        if !is_same_place || (self.dir.exists() && fs::remove_dir(&self.dir).is_err()) {
            return Err(replaced_error(&self.dir));
        }
        *handles = Self::create_and_lock(&self.dir)?;
        Ok(())
    }

    fn create_and_lock(dir: &Path) -> Result<[File; 2], Error> {
        let result = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
        result.map_err(|source| io_error("create", dir, source))?;
        let path = dir.join(LOCK_FILE);
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(&path);
        let file = file.map_err(|source| io_error("open", &path, source))?;
        lock(&file).map_err(|errno| io_error("lock", &path, errno.into()))?;
        // The key directory may have just been created. Sync its parent directories, so that a
        // power loss cannot remove the directory and the keys in it.
        for ancestor in
            dir.ancestors().skip(1).filter(|ancestor| !ancestor.as_os_str().is_empty()).take(2)
        {
            sync_dir(ancestor)?;
        }
        Ok([File::open(dir).map_err(|source| io_error("open", dir, source))?, file])
    }
}

/// Atomically replaces a file. The caller must sync the directory.
fn replace_file(path: &Path, content: &[u8]) -> Result<(), Error> {
    let temp_path = path.with_added_extension("new");
    // An earlier attempt may have left the file. If it cannot be removed, the next call fails.
    let _ = fs::remove_file(&temp_path);
    let mut options = OpenOptions::new();
    let file = options.write(true).create_new(true).mode(0o600).open(&temp_path);
    let mut file = file.map_err(|source| io_error("create", &temp_path, source))?;
    file.write_all(content).map_err(|source| io_error("write", &temp_path, source))?;
    file.sync_all().map_err(|source| io_error("fsync", &temp_path, source))?;
    fs::rename(&temp_path, path).map_err(|source| io_error("rename", &temp_path, source))
}

impl KeyDisk for KeyDir {
    fn list(&self) -> Result<Vec<RawKeyFile>, Error> {
        let mut keys = Vec::new();
        for entry in list_dir(&self.dir)? {
            let entry = entry?;
            let (path, name) = (entry.path(), entry.file_name());
            let Some(name) = name.to_str() else { continue };
            if name.strip_suffix(TEMP_SUFFIX).and_then(key_id).is_some() {
                fs::remove_file(&path).map_err(|source| io_error("remove", &path, source))?;
                continue;
            }
            let Some(key_id) = key_id(name) else { continue };
            keys.push((
                key_id,
                read_key_file(&path).map_err(|source| io_error("read", &path, source))?,
            ));
        }
        // A process that was killed may have renamed a key file without syncing the directory.
        sync_dir(&self.dir)?;
        self.copies.lock().extend(keys.iter().cloned());
        Ok(keys)
    }

    fn create(&self, key_id: u32, content: &[u8]) -> Result<(), Error> {
        self.ensure_own_dir()?;
        replace_file(&self.path(key_id), content)?;
        self.copies.lock().insert(key_id, Zeroizing::new(content.to_vec()));
        sync_dir(&self.dir)
    }

    fn record(&self, needed: &[u32], pending: Option<&KeyFile>) -> Result<(), Error> {
        let Some((dir, id)) = &self.data_dir else { return Ok(()) };
        if file_id(fs::metadata(dir)) != *id {
            return Err(replaced_error(dir));
        }
        let mut record = Vec::new();
        for (key_id, content) in &*self.copies.lock() {
            let entry = [*key_id, KeyFile::read_writer_id(content), needed.contains(key_id).into()];
            record.extend(entry.into_iter().flat_map(u32::to_le_bytes));
        }
        if let Some(file) = pending {
            record.extend([file.id, file.writer_id, 0].into_iter().flat_map(u32::to_le_bytes));
        }
        record.extend(crc32c::crc32c(&record).to_le_bytes());
        KEY_RECORD_FILES.iter().try_for_each(|file| replace_file(&dir.join(file), &record))?;
        sync_dir(dir)
    }

    fn repair(&self, key_id: u32) -> Result<Option<Zeroizing<Vec<u8>>>, Error> {
        let Some(copy) = self.copies.lock().get(&key_id).cloned() else { return Ok(None) };
        let path = self.path(key_id);
        // Other read errors say nothing about the file, and the stores report a failing disk.
        let is_lost = fs::read(&path).map_or_else(
            |error| {
                matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied)
            },
            |content| Zeroizing::new(content) != copy,
        );
        if is_lost {
            self.create(key_id, &copy)?;
            tracing::warn!(path = %path.display(), "storage key file was lost, wrote it again");
        }
        Ok(Some(copy))
    }

    fn destroy(&self, key_id: u32, filler: &[u8]) -> Result<(), Error> {
        self.ensure_own_dir()?;
        self.copies.lock().remove(&key_id);
        let path = self.path(key_id);
        let file = match OpenOptions::new().write(true).open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return sync_dir(&self.dir),
            file => file.map_err(|source| io_error("open", &path, source))?,
        };
        file.write_all_at(filler, 0).map_err(|source| io_error("write", &path, source))?;
        file.sync_all().map_err(|source| io_error("fsync", &path, source))?;
        fs::remove_file(&path).map_err(|source| io_error("remove", &path, source))?;
        sync_dir(&self.dir)
    }

    fn path(&self, key_id: u32) -> PathBuf {
        key_path(&self.dir, key_id)
    }
}

fn key_path(dir: &Path, key_id: u32) -> PathBuf {
    dir.join(format!("{key_id:08x}{SUFFIX}"))
}

fn key_id(name: &str) -> Option<u32> {
    let digits = name.strip_suffix(SUFFIX).filter(|digits| digits.len() == 8)?;
    u32::from_str_radix(digits, 16).ok()
}

fn read_key_file(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    use std::io::Read;
    let mut content = Zeroizing::new(Vec::with_capacity(MAX_READ_BYTES as usize));
    let file = File::open(path)?;
    file.sync_all()?;
    file.take(MAX_READ_BYTES).read_to_end(&mut content)?;
    Ok(content)
}

/// Key files in memory, for backups, offline inspection and tests. The files remain after their
/// [`Keyring`](super::Keyring) is dropped, so the caller can read them or open them again.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("MemoryKeyDisk")]
pub struct MemoryKeyDisk {
    inner: Arc<Mutex<MemoryKeys>>,
}

#[derive(Default)]
struct MemoryKeys {
    files: BTreeMap<u32, Vec<u8>>,
    /// Number of writes that succeed before a simulated power loss, or `None` for no limit.
    #[cfg(feature = "test-util")]
    writes_until_power_loss: Option<usize>,
}

impl MemoryKeyDisk {
    /// Creates an empty disk.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a disk with the key files that [`MemoryKeyDisk::files`] returned.
    pub fn from_files(files: BTreeMap<u32, Vec<u8>>) -> Self {
        let disk = Self::new();
        disk.inner.lock().files = files;
        disk
    }

    /// Returns a copy of the key files, indexed by key id.
    pub fn files(&self) -> BTreeMap<u32, Vec<u8>> {
        self.inner.lock().files.clone()
    }
}

#[cfg(feature = "test-util")]
impl MemoryKeyDisk {
    /// Returns an independent copy of the disk, as a volume snapshot would.
    pub fn duplicate(&self) -> Self {
        Self::from_files(self.files())
    }

    /// Deletes a key file to simulate data loss.
    pub fn remove(&self, key_id: u32) {
        self.inner.lock().files.remove(&key_id);
    }

    /// Deletes all key files to simulate a replaced disk.
    pub fn wipe(&self) {
        self.inner.lock().files.clear();
    }

    /// Simulates a power loss after `writes` more writes. Later writes fail with [`Error::Closed`]
    /// and have no effect until [`MemoryKeyDisk::power_on`] is called.
    pub fn power_off_after(&self, writes: usize) {
        self.inner.lock().writes_until_power_loss = Some(writes);
    }

    /// Moves the key files to a new disk, as after a process crash. Later writes to the old disk
    /// fail with [`Error::Closed`] and have no effect.
    pub fn detach(&self) -> MemoryKeyDisk {
        let mut old = self.inner.lock();
        old.writes_until_power_loss = Some(0);
        let new_keys = MemoryKeys { files: old.files.clone(), writes_until_power_loss: None };
        MemoryKeyDisk { inner: Arc::new(Mutex::new(new_keys)) }
    }

    /// Ends a simulated power loss so that writes succeed again.
    pub fn power_on(&self) {
        self.inner.lock().writes_until_power_loss = None;
    }
}

impl MemoryKeys {
    fn write(&mut self, write: impl FnOnce(&mut BTreeMap<u32, Vec<u8>>)) -> Result<(), Error> {
        #[cfg(feature = "test-util")]
        if let Some(remaining) = &mut self.writes_until_power_loss {
            *remaining = remaining.checked_sub(1).ok_or(Error::Closed)?;
        }
        write(&mut self.files);
        Ok(())
    }
}

impl KeyDisk for MemoryKeyDisk {
    fn list(&self) -> Result<Vec<RawKeyFile>, Error> {
        let inner = self.inner.lock();
        let files = inner.files.iter();
        Ok(files.map(|(key_id, file)| (*key_id, Zeroizing::new(file.clone()))).collect())
    }

    fn create(&self, key_id: u32, content: &[u8]) -> Result<(), Error> {
        self.inner.lock().write(|files| {
            files.insert(key_id, content.to_vec());
        })
    }

    fn destroy(&self, key_id: u32, filler: &[u8]) -> Result<(), Error> {
        let mut inner = self.inner.lock();
        // Overwrite and delete the key file in two separate writes, so that a test can simulate a
        // power loss between the two steps.
        inner.write(|files| {
            files.entry(key_id).and_modify(|file| file.clone_from(&filler.to_vec()));
        })?;
        inner.write(|files| {
            files.remove(&key_id);
        })
    }

    fn path(&self, key_id: u32) -> PathBuf {
        PathBuf::from(format!("{key_id:08x}{SUFFIX}"))
    }
}
