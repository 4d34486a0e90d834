//! A node's data directory, which belongs permanently to one node and is locked by one process at a
//! time.
//!
//! The directory and each of its stores may be a volume of its own, and each has a [`Stamp`]. Before
//! a command writes anything, it takes a survey of the stamps and asks for a verdict.
//!
//! - [`verdict`]: the pure function that decides whether a command may use the directory.
//! - [`survey`]: reads the stamps and the other facts for that function.
//! - [`host`]: the facts that remain if the directory's volume is not mounted.
//! - [`lock`]: the lock that keeps other processes out.
//! - [`inspect`]: read-only questions of the commands that do not open the directory.
//! - [`error`]: the error of all these modules.
//!
//! This file has [`DataDir`], which is the only code that changes a stamp.

mod error;
mod host;
mod inspect;
mod lock;
mod survey;
#[cfg(test)]
mod tests;
mod verdict;
#[cfg(test)]
mod verdict_tests;

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use heliograph_migrations::{
    data_dir::IDENTITY_FILE,
    stamps::{Found, StampFiles},
};
use heliograph_storage::{KeyRecorder, Keyring, Owner, Stamp, Volume, VolumeOwner, VolumeState};
use parking_lot::Mutex;

use self::error::io_error;
pub(crate) use self::{
    error::DataDirError,
    host::SYSTEM_DIR,
    inspect::{check_identity, has_data, list_recursive},
    lock::{check_user, create_and_lock, lock_read_only, open_lock_file},
    verdict::{Intent, NodeKind, Refusal, Verdict},
};
use crate::fs_util;

/// The directory of `fsck` at the top of a volume. Only root can read it, so a node ignores it.
const LOST_AND_FOUND: &str = "lost+found";
/// Default subdirectory for the storage keys.
const KEYS_DIR: &str = "keys";
/// The name of a file with which the operator allows a node to create a cluster. It is in the data
/// directory, so that it is missing if the path is wrong or the volume is not mounted.
const NEW_CLUSTER_FILE: &str = "new-cluster";
/// The name of a directory or file with which the operator accepts a store without a stamp.
const NEW_VOLUME: &str = "new-volume";
/// Name of the file with the cluster's settings, as a member last knew them.
pub(crate) const EFFECTIVE_CONFIG_FILE: &str = "in-force.json";

/// The places of a node's files.
#[derive(Clone, Debug)]
pub(crate) struct Location {
    pub(crate) data_dir: PathBuf,
    pub(crate) key_dir: PathBuf,
    /// The directory of the host stamp, if the node keeps one.
    host_dir: Option<PathBuf>,
}

impl Location {
    /// Refers to `data_dir`, with the value of `storage.key-dir` or `--key-dir`.
    pub(crate) fn new(data_dir: &Path, key_dir: Option<&Path>) -> Self {
        let key_dir = key_dir.map_or_else(|| data_dir.join(KEYS_DIR), Path::to_owned);
        Self { data_dir: data_dir.to_owned(), key_dir, host_dir: None }
    }

    /// Adds the host stamp, for a node that could create a cluster on an empty mount point.
    pub(crate) fn with_host_stamp(self) -> Self {
        Self { host_dir: host::stamp_dir(&self.data_dir), ..self }
    }

    /// Returns the verdict for `intent`, without locking or changing anything.
    ///
    /// # Errors
    /// Fails if the verdict is a refusal, or if a directory is unreadable.
    pub(crate) fn check(&self, intent: Intent) -> Result<Verdict, DataDirError> {
        Ok(verdict::decide(&survey::survey(self, intent)?, intent)?)
    }
}

/// A node's data directory, which this process has opened and locked.
#[derive(Debug)]
pub(crate) struct DataDir {
    pub(crate) location: Location,
    pub(crate) owner: Owner,
    /// Whether the verdict allows the node to take part in creating a cluster.
    pub(crate) may_create_cluster: bool,
    intent: Intent,
    /// The stamp of the directory itself. Its lock also guards the stamps of the stores.
    root: Mutex<Stamp>,
    /// The device and inode numbers of the directory, which change if its volume is unmounted.
    id: (u64, u64),
    /// The open lock file. The data directory stays locked until this file is dropped.
    _lock: File,
}

impl DataDir {
    /// Opens and locks a data directory if the verdict for `intent` allows it. Initializes an empty
    /// directory and erases obsolete data. For a restore, blocks the start of a node until
    /// [`DataDir::finish_restore`].
    ///
    /// # Errors
    /// Fails if the directory is refused, locked or inaccessible. A refusal changes nothing.
    pub(crate) fn open(location: &Location, intent: Intent) -> Result<Arc<Self>, DataDirError> {
        let path = &location.data_dir;
        location.check(intent)?;
        let lock = create_and_lock(path)?;
        // Another process may have changed the directory until now.
        let survey = survey::survey(location, intent)?;
        let verdict = verdict::decide(&survey, intent)?;
        let owner = intent.owner().or(survey.identity.intact().copied()).unwrap_or_default();
        let root = survey.root.intact().cloned().unwrap_or(Stamp::new(owner, Volume::Root));
        let dir = Arc::new(Self {
            location: location.clone(),
            owner,
            may_create_cluster: verdict == Verdict::Create,
            intent,
            root: Mutex::new(root),
            id: file_id(path).map_err(io_error(path))?,
            _lock: lock,
        });
        if survey.identity == Found::Missing {
            dir.files().and_then(|files| files.write_identity(owner)).map_err(io_error(path))?;
        }
        if verdict == Verdict::Erase {
            tracing::warn!(dir = %path.display(), "erasing obsolete data");
            dir.erase().map_err(io_error(path))?;
            drop(dir);
            return Self::open(location, intent);
        }
        if let Intent::Restore(_) = intent {
            // A restored cluster has the current format from the start.
            dir.convert()?;
            dir.set_log_state(VolumeState::Restoring)?;
        } else if let Some((_, host_dir)) =
            survey.host.filter(|(last, _)| last.owner.cluster_id != owner.cluster_id)
        {
            // The verdict has allowed this node to take the place of another cluster.
            let _ = fs::remove_dir_all(host_dir);
        }
        Ok(dir)
    }

    /// Returns `true` if `path` contains `identity.json`, like every node's data directory.
    pub(crate) fn is_initialized(path: &Path) -> bool {
        path.join(IDENTITY_FILE).exists()
    }

    /// Returns the directory of a volume.
    pub(crate) fn path(&self, volume: Volume) -> PathBuf {
        volume.path(&self.location.data_dir)
    }

    /// Returns `true` if the node has been part of a cluster.
    pub(crate) fn is_member(&self) -> bool {
        self.root.lock().state == VolumeState::Member
    }

    /// Asks for the verdict again, because volumes may change while a node waits for a failed disk.
    ///
    /// # Errors
    /// Fails like [`Location::check`].
    pub(crate) fn check_again(&self) -> Result<(), DataDirError> {
        self.location.check(self.intent).map(drop)
    }

    /// Checks that the node could start again with the volumes that are mounted now.
    ///
    /// # Errors
    /// Fails if a volume has been replaced or is unreadable.
    pub(crate) fn check_volumes(&self) -> Result<(), DataDirError> {
        let _guard = self.root.lock();
        self.location.check(Intent::Continue(self.owner)).map(drop)
    }

    /// Stamps the stores as this node's, so that no other node opens them and deletes their files.
    ///
    /// # Errors
    /// Fails if a stamp cannot be written, or if another node has just claimed a store.
    pub(crate) fn claim_stores(&self) -> Result<(), DataDirError> {
        Volume::STORES.into_iter().try_for_each(|volume| {
            self.update_store(volume, |_| {}).map_err(io_error(&self.path(volume)))
        })
    }

    /// Returns the function with which the keyring records its keys in the stamp.
    pub(crate) fn key_recorder(self: &Arc<Self>) -> KeyRecorder {
        let dir = Arc::clone(self);
        Box::new(move |record| dir.update_root(|root| root.keys = Some(record)))
    }

    /// Returns the check with which the blob store notices that its volume has been replaced.
    pub(crate) fn blob_owner(self: &Arc<Self>) -> BlobOwner {
        BlobOwner(Arc::clone(self))
    }

    /// Makes the next start delete the node's stores.
    ///
    /// # Errors
    /// Fails if the log's stamp cannot be written.
    pub(crate) fn erase_at_next_start(&self) -> Result<(), DataDirError> {
        self.set_log_state(VolumeState::Erasing)
    }

    /// Marks the restore of a backup as complete, so that the node can start.
    ///
    /// # Errors
    /// Fails if the log's stamp cannot be written. The restore then counts as incomplete.
    pub(crate) fn finish_restore(&self) -> Result<(), DataDirError> {
        self.set_log_state(VolumeState::Prepared)
    }

    /// Records that the node is a member with these volumes, so that it refuses every copy that
    /// exists so far. Also withdraws the permission to create a cluster.
    ///
    /// # Errors
    /// Fails if a volume has been replaced or is not writable.
    pub(crate) fn record_membership(&self) -> Result<(), DataDirError> {
        self.check_volumes()?;
        let host_dir = self.location.host_dir.as_deref();
        let on_host = host_dir.and_then(|dir| Stamp::read(dir).ok()?).map_or(0, |it| it.counter);
        let mut counter = on_host.max(self.root.lock().counter);
        let mut record = || {
            self.update_store(Volume::Log, |log| {
                counter = counter.max(log.counter).saturating_add(1);
                log.counter = counter;
            })?;
            self.update_root(|root| (root.state, root.counter) = (VolumeState::Member, counter))
        };
        record().map_err(io_error(&self.location.data_dir))?;
        let stamp = Stamp { keys: None, ..self.root.lock().clone() };
        if let Some(dir) = host_dir
            && let Err(error) = fs_util::create_private_dir(dir).and_then(|()| stamp.write(dir))
        {
            // This is usual in a container, which does not start without its volume anyway.
            tracing::info!(%error, dir = %dir.display(), "running without a host stamp");
        }
        self.remove_file(NEW_CLUSTER_FILE).map_err(io_error(&self.location.data_dir))
    }

    /// Converts the directory to the current format, so that earlier releases refuse it.
    ///
    /// # Errors
    /// Fails if a volume has been replaced or is not writable. The call is safe to repeat.
    pub(crate) fn convert(&self) -> Result<(), DataDirError> {
        self.check_volumes()?;
        let path = &self.location.data_dir;
        // Writing a missing identity would hide that the node's files are gone.
        if !Self::is_initialized(path) {
            return Err(Refusal::Uninitialized(path.clone()).into());
        }
        let root = self.root.lock();
        self.files().and_then(|files| files.convert(&root)).map_err(io_error(path))
    }

    /// Returns the stamp files, unless the path has come to lead to another directory.
    fn files(&self) -> io::Result<StampFiles<'_>> {
        if file_id(&self.location.data_dir)? != self.id {
            return Err(io::Error::other("the data directory was replaced or unmounted"));
        }
        StampFiles::new(&self.location.data_dir, self.owner).map_err(io::Error::other)
    }

    fn update_root(&self, change: impl FnOnce(&mut Stamp)) -> io::Result<()> {
        let mut root = self.root.lock();
        let mut changed = root.clone();
        change(&mut changed);
        self.files()?.write(&changed)?;
        *root = changed;
        Ok(())
    }

    /// Changes the stamp of a store, or gives it one. Never overwrites the stamp of another volume.
    fn update_store(&self, volume: Volume, change: impl FnOnce(&mut Stamp)) -> io::Result<()> {
        let root = self.root.lock();
        let (files, path) = (self.files()?, self.path(volume));
        fs::create_dir_all(&path)?;
        // Two nodes that share a volume by mistake must not both claim it. Some network file
        // systems cannot lock a directory, and the periodic check reports the mistake there.
        let directory = File::open(&path)?;
        let _ = directory.lock();
        let store = survey::survey_store(&files, &self.location.data_dir, volume)?;
        store
            .check(&self.location.data_dir, volume, self.owner, false)
            .map_err(io::Error::other)?;
        let counter = if volume == Volume::Log { root.counter } else { 0 };
        let new = Stamp { counter, ..Stamp::new(self.owner, volume) };
        let mut stamp = store.stamp.intact().cloned().unwrap_or(new);
        change(&mut stamp);
        files.write(&stamp)?;
        if store.is_accepted {
            let permission = path.join(NEW_VOLUME);
            fs::remove_dir(&permission).or_else(|_| fs::remove_file(&permission))?;
        }
        // The store's directory may be new.
        File::open(&self.location.data_dir)?.sync_all()
    }

    fn set_log_state(&self, state: VolumeState) -> Result<(), DataDirError> {
        self.update_store(Volume::Log, |log| log.state = state)
            .map_err(io_error(&self.path(Volume::Log)))
    }

    fn remove_file(&self, name: &str) -> io::Result<()> {
        fs_util::if_exists(fs::remove_file(self.location.data_dir.join(name)))?;
        File::open(&self.location.data_dir)?.sync_all()
    }

    /// Destroys the keys, and empties the directories of the stores, which may be mount points.
    /// Changes the log's stamp last, so that an interrupted erasure continues at the next start.
    fn erase(self: &Arc<Self>) -> io::Result<()> {
        self.update_root(|root| (root.state, root.counter) = (VolumeState::Prepared, 0))?;
        self.remove_file(EFFECTIVE_CONFIG_FILE)?;
        Keyring::erase(&self.location.key_dir, self.key_recorder()).map_err(io::Error::other)?;
        for dir in Volume::STORES.map(|store| self.path(store)).iter().filter(|dir| dir.exists()) {
            for entry in fs::read_dir(dir)? {
                match entry? {
                    entry if !survey::is_data(&entry) => {}
                    entry if entry.file_type()?.is_dir() => fs::remove_dir_all(entry.path())?,
                    entry => fs::remove_file(entry.path())?,
                }
            }
            File::open(dir)?.sync_all()?;
        }
        self.update_store(Volume::Log, |log| (log.state, log.counter) = (VolumeState::Prepared, 0))
    }
}

/// The owner of the blob store's volume.
pub(crate) struct BlobOwner(Arc<DataDir>);

impl VolumeOwner for BlobOwner {
    fn check(&self) -> io::Result<()> {
        let DataDir { location: Location { data_dir, .. }, owner, root, .. } = &*self.0;
        let store = {
            let _guard = root.lock();
            survey::survey_store(&self.0.files()?, data_dir, Volume::Blobs)?
        };
        store.check(data_dir, Volume::Blobs, *owner, true).map_err(io::Error::other)?;
        if store.is_accepted { self.claim() } else { Ok(()) }
    }

    fn claim(&self) -> io::Result<()> {
        self.0.update_store(Volume::Blobs, |_| {})
    }
}

fn file_id(path: &Path) -> io::Result<(u64, u64)> {
    fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino()))
}
