//! The directory that holds a device's group records. All SDKs use the same layout.

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder, File, TryLockError},
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use heliograph_mls::{Bytes, HostError};
use tokio::{sync::Mutex, task::spawn_blocking};

/// The error code for a store that another process or client has opened.
pub const STORE_LOCKED: &str = "store_locked";
/// The error code for a local file that cannot be read or written.
pub const INVALID_STORE: &str = "invalid_store";

const LOCK_NAME: &str = ".lock";
const TEMPORARY_PREFIX: &str = ".tmp";

/// A directory with one file for each record. It is locked until the value is dropped.
#[derive(Debug)]
pub struct DirectoryStore(Arc<Mutex<Directory>>);

#[derive(Debug)]
struct Directory {
    path: PathBuf,
    lock: File,
}

impl DirectoryStore {
    /// Creates and locks the directory, and returns the store with its records.
    ///
    /// # Errors
    /// Fails at once with [`STORE_LOCKED`] if the store is in use, or with [`INVALID_STORE`].
    pub async fn open(path: &Path) -> Result<(Self, BTreeMap<String, Bytes>), HostError> {
        let path = path.to_owned();
        run_blocking(move || {
            let directory = Directory::lock(path)?;
            let records = directory.read().map_err(|error| file_error(&directory.path, &error))?;
            Ok((Self(Arc::new(Mutex::new(directory))), records))
        })
        .await
    }

    /// Replaces or deletes a record, as [`Host::write`](heliograph_mls::Host::write) specifies.
    ///
    /// # Errors
    /// Fails with [`INVALID_STORE`] if the file cannot be written.
    pub async fn write(&self, name: String, record: Option<Bytes>) -> Result<(), HostError> {
        // The thread owns the guard, so a canceled write still precedes the next write, and still
        // keeps other processes out.
        let directory = Arc::clone(&self.0).lock_owned().await;
        run_blocking(move || {
            let result = directory.write(&name, record.as_deref());
            result.map_err(|error| file_error(&directory.path, &error))
        })
        .await
    }
}

impl Directory {
    fn lock(path: PathBuf) -> Result<Self, HostError> {
        let mut builder = DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        let is_new = !path.exists();
        let lock = builder.recursive(true).create(&path).and_then(|()| {
            if is_new {
                sync_directory(&path.join(".."))?;
            }
            create_private(&path.join(LOCK_NAME))
        });
        let lock = lock.map_err(|error| file_error(&path, &error))?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { path, lock }),
            Err(TryLockError::Error(error)) => Err(file_error(&path, &error)),
            Err(TryLockError::WouldBlock) => Err(HostError {
                code: STORE_LOCKED.to_owned(),
                message: format!(
                    "another program is using the group store {}. Wait for that program to \
                     finish, or stop it.",
                    path.display()
                ),
                status: None,
            }),
        }
    }

    /// Returns all records, and deletes unfinished writes.
    fn read(&self) -> io::Result<BTreeMap<String, Bytes>> {
        let mut records = BTreeMap::new();
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with(TEMPORARY_PREFIX) {
                fs::remove_file(entry.path())?;
            } else if !name.starts_with('.') {
                records.insert(name, fs::read(entry.path())?.into());
            }
        }
        // A process that crashed may have renamed a record without syncing the directory.
        sync_directory(&self.path)?;
        Ok(records)
    }

    fn write(&self, name: &str, record: Option<&[u8]>) -> io::Result<()> {
        let (path, temporary_path) = (self.path.join(name), self.path.join(TEMPORARY_PREFIX));
        if let Some(record) = record {
            let mut file = create_private(&temporary_path)?;
            file.write_all(record)?;
            file.sync_all()?;
            fs::rename(temporary_path, path)?;
        } else if path.try_exists()? {
            fs::remove_file(path)?;
        }
        sync_directory(&self.path)
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // Closing the file is not enough while another thread is starting a child process, which
        // shares the file until it executes its program.
        let _ = self.lock.unlock();
    }
}

/// Creates or truncates a file that only its owner can read.
fn create_private(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.write(true).create(true).truncate(true).open(path)
}

pub(super) fn sync_directory(path: &Path) -> io::Result<()> {
    if cfg!(unix) { File::open(path)?.sync_all() } else { Ok(()) }
}

pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, HostError> + Send + 'static,
) -> Result<T, HostError> {
    spawn_blocking(work).await.unwrap_or_else(|error| {
        Err(HostError { code: INVALID_STORE.to_owned(), message: error.to_string(), status: None })
    })
}

pub(super) fn file_error(path: &Path, error: &io::Error) -> HostError {
    let message = format!("cannot read or write {}: {error}", path.display());
    HostError { code: INVALID_STORE.to_owned(), message, status: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn store_is_locked_until_it_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let store = DirectoryStore::open(dir.path()).await.unwrap();
        assert_eq!(DirectoryStore::open(dir.path()).await.unwrap_err().code, STORE_LOCKED);
        drop(store);
        DirectoryStore::open(dir.path()).await.unwrap();
    }

    #[tokio::test]
    async fn store_keeps_only_the_latest_version_of_each_record() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("alice.key.groups");
        let (store, _) = DirectoryStore::open(&path).await.unwrap();
        for (name, record) in [("a", Some(1)), ("b", Some(2)), ("a", Some(3)), ("b", None)] {
            store.write(name.into(), record.map(|byte| vec![byte].into())).await.unwrap();
        }
        store.write("missing".into(), None).await.unwrap();
        drop(store);
        fs::write(path.join(".tmp-1"), "unfinished").unwrap();

        let (_store, records) = DirectoryStore::open(&path).await.unwrap();
        assert_eq!(records, [("a".to_owned(), vec![3].into())].into());
        assert_eq!(fs::read_dir(&path).unwrap().count(), 2, "the record and the lock");
        #[cfg(unix)]
        for (path, mode) in [(path.join("a"), 0o600), (path, 0o700)] {
            use std::os::unix::fs::MetadataExt as _;
            assert_eq!(fs::metadata(path).unwrap().mode() & 0o777, mode);
        }
    }
}
