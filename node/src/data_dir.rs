//! A node's data directory, which belongs permanently to one node and is locked by one process at a
//! time.

use std::{
    collections::BTreeMap,
    fs::{File, OpenOptions, TryLockError},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use heliograph_migrations::{
    Format,
    data_dir::{self as formats, IDENTITY_FILE, UnsupportedDataDir},
};
use heliograph_storage::{
    Keyring, OwnerMarker, WrongVolume, find_lost_key, keys_match, read_key_record,
};
use serde::{Deserialize, Serialize};

use crate::{
    cluster_id,
    fs_util::{self, FileMode},
};

/// Name of the lock file. The operating system releases the lock when the process exits.
pub(crate) const LOCK_FILE: &str = "lock";
/// The directory of `fsck` at the top of a volume. Only root can read it, so a node ignores it.
const LOST_AND_FOUND: &str = "lost+found";
/// The directories of the stores. Each one may be a mount point.
pub(crate) const STORES: [&str; 4] = ["log", "state", "snapshots", "blobs"];
/// Default subdirectory for the storage keys.
const KEYS_DIR: &str = "keys";
/// A directory that exists from the start of a restore until the restore succeeds. It is inside the
/// log, so that it stays with the partly restored data.
const RESTORE_MARKER: &str = "log/restoring";
/// The name of a file with which the operator allows an initial member to create a cluster. It is
/// in the data directory, so that it is missing if the path is wrong or the volume is not mounted.
const NEW_CLUSTER_FILE: &str = "new-cluster";
/// Name of the file with the cluster's settings, which only a member or former member has.
pub(crate) const EFFECTIVE_CONFIG_FILE: &str = "in-force.json";
/// The start of the name of an empty directory, which ends with a number that grows in each run of
/// a member. The data directory and the log each have one, so an old copy of the log has a lower
/// number. Unlike writing a file, renaming a directory usually works on a full disk.
const GENERATION_PREFIX: &str = "generation-";

/// Error returned when a data directory cannot be opened or restored into.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum DataDirError {
    /// Another process has locked the data directory.
    #[error(
        "the data directory {0} is in use by another process; stop that process, or choose \
         another data directory"
    )]
    Locked(PathBuf),
    /// A file or subdirectory of the node's data directory cannot be read or written.
    #[error("cannot access the data directory {path}")]
    Io {
        /// The path that could not be accessed.
        path: PathBuf,
        /// The I/O error that occurred while accessing the data directory.
        source: io::Error,
    },
    /// The user that runs the process may not access the data directory.
    #[error(
        "{0} belongs to another user or is not accessible; run the command as its owner (with \
         `sudo -u`), or choose another directory"
    )]
    PermissionDenied(PathBuf),
    /// `identity.json`, which records the node and cluster that own the data directory, cannot be
    /// parsed.
    #[error("{path} is corrupt; delete only this file, and the node writes it again")]
    CorruptIdentity {
        /// The path of the identity file.
        path: PathBuf,
        /// The error from parsing `identity.json`.
        source: serde_json::Error,
    },
    /// The directory is not a node's data directory, because it has no `identity.json`.
    #[error("{0} is not the data directory of a node")]
    Uninitialized(PathBuf),
    /// Restoring a backup into this data directory was interrupted, so the data is incomplete.
    #[error(
        "a restore into {0} did not finish; move the contents of that directory and of any \
         `storage.key-dir` away, and then run `heliograph restore` again or rejoin the existing \
         cluster"
    )]
    RestoreIncomplete(PathBuf),
    /// The next start of the node erases the data, so a command must not rely on it.
    #[error("the data in {0} is obsolete; use another node's directory")]
    MarkedForErasure(PathBuf),
    /// A backup cannot be restored into this data directory, because it already contains data.
    #[error(
        "the data directory {0} already contains a node's data; restore into an empty directory"
    )]
    NotEmpty(PathBuf),
    /// The directory belongs to another node.
    #[error(
        "the data directory {path} belongs to {found}, but the configuration is for {expected}; \
         check `node.id`, `cluster.id` and `node.data-dir`"
    )]
    OwnerMismatch {
        /// The path of the data directory that belongs to another node or cluster.
        path: PathBuf,
        /// The node and cluster that own the data directory, according to its `identity.json`.
        found: DataDirOwner,
        /// The node and cluster that should own the data directory, according to the configuration.
        expected: DataDirOwner,
    },
    /// The key directory is empty, outdated, or belongs to another data directory.
    #[error(
        "the key directory {0} does not match the data directory {1}; check `node.data-dir`, \
         `storage.key-dir` (or --key-dir) and that their volumes are mounted. If there are copies, \
         use the two that were last used together. Only if one of them is lost for good, empty \
         both, and then replace the node or restore a backup"
    )]
    KeyMismatch(PathBuf, PathBuf),
    /// The directory of a store is not on that store's volume.
    #[error(transparent)]
    WrongVolume(#[from] WrongVolume),
    /// The node has run with a newer log than the one with this generation marker.
    #[error(
        "{0} shows that this log is an outdated copy; mount the volume with the current log. If \
         that log is lost for good, replace the node or restore a backup"
    )]
    OutdatedLog(PathBuf),
    /// A key that the data needs is missing, or is corrupt and no other replica has the data.
    #[error(
        "the storage key {0} is missing or corrupt; put the file back. Only if it is lost for \
         good, empty the data and key directories, and then replace the node or restore a backup"
    )]
    KeyLost(PathBuf),
    /// No copy of the list of needed keys is intact, so the keys cannot be checked.
    #[error(
        "the key record in {0} is corrupt; make sure that the key directory is the right one and \
         is complete, and then delete the files `key-record` and `key-record-copy`"
    )]
    CorruptKeyRecord(PathBuf),
    /// The data directory has a format that this release cannot open.
    #[error(transparent)]
    UnsupportedFormat(#[from] UnsupportedDataDir),
}

/// The node and cluster that own a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[display("node {node} of cluster {}", hex::encode(cluster_id))]
pub(crate) struct DataDirOwner {
    /// The node id.
    pub(crate) node: u16,
    /// The cluster id.
    pub(crate) cluster_id: [u8; 16],
}

impl DataDirOwner {
    /// Returns the marker of this node's stores.
    pub(crate) fn marker(self) -> OwnerMarker {
        OwnerMarker::new(self.cluster_id, self.node)
    }

    /// Fails if a store in the data directory `dir` has the wrong volume, or a member lacks one.
    pub(crate) fn check_stores(self, dir: &Path) -> Result<(), DataDirError> {
        let is_member = is_member(dir);
        for store in STORES {
            // The node rebuilds its state, and fetches the blobs of a deleted directory again.
            let may_be_lost = store == "state" || (store == "blobs" && !dir.join(store).exists());
            self.marker().check(&dir.join(store), is_member && !may_be_lost)?;
        }
        // Moving only the files to a volume leaves the markers behind.
        let is_empty = |store| {
            let entries = fs_util::list_if_exists(&dir.join(store));
            entries.is_ok_and(|entries| !entries.iter().any(|path| path.is_file()))
        };
        if is_member && is_empty("log") && is_empty("state") {
            return Err(WrongVolume::Unmarked(dir.join("log")).into());
        }
        // A running node advances the log's generation first, so that one is read last.
        match (generation(dir), generation(&dir.join("log"))) {
            (Some(own), Some(log)) if log.0 < own.0 => Err(DataDirError::OutdatedLog(log.1)),
            _ => Ok(()),
        }
    }
}

/// Returns `true` if the node with the data directory `dir` has been part of a cluster.
pub(crate) fn is_member(dir: &Path) -> bool {
    dir.join(EFFECTIVE_CONFIG_FILE).exists() || generation(dir).is_some()
}

/// Returns `true` if any store in the data directory `dir` contains more than the restore marker.
pub(crate) fn has_data(dir: &Path) -> bool {
    let is_ignored = |it: PathBuf| it.ends_with(RESTORE_MARKER) || it.ends_with(LOST_AND_FOUND);
    STORES.iter().any(|store| match std::fs::read_dir(dir.join(store)) {
        Ok(mut entries) => !entries.all(|entry| entry.is_ok_and(|it| is_ignored(it.path()))),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    })
}

/// Returns the number and path of the highest generation marker in `dir`.
fn generation(dir: &Path) -> Option<(u64, PathBuf)> {
    let parse = |path: PathBuf| {
        let number = path.file_name()?.to_str()?.strip_prefix(GENERATION_PREFIX)?.parse().ok()?;
        Some((number, path))
    };
    fs_util::list_if_exists(dir).ok()?.into_iter().filter_map(parse).max()
}

/// The content of `identity.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct IdentityFile {
    format: u32,
    cluster_id: String,
    node: u16,
}

/// A node's data directory, which this process has opened and locked.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    /// A directory that marks the stores as obsolete, so that the next start erases them. It is
    /// inside the log and names the cluster, so that it does not apply to other data that an
    /// operator puts back.
    erase_marker: PathBuf,
    pub(crate) owner: DataDirOwner,
    /// The open lock file. The data directory stays locked until this file is dropped.
    _lock: File,
}

impl DataDir {
    /// Opens and locks the directory at `path`. An empty directory is initialized for `owner`.
    /// `key_dir` is the value of `storage.key-dir`. The directory is neither initialized nor erased
    /// unless its keys match.
    ///
    /// # Errors
    /// Fails if the directory is locked, inaccessible, partly restored, or owned by another node.
    pub(crate) fn open(
        path: &Path,
        owner: DataDirOwner,
        key_dir: Option<&Path>,
    ) -> Result<Self, DataDirError> {
        if !Self::is_initialized(path) {
            check_keys(path, key_dir, true)?;
        }
        let dir = Self::new(path, owner, create_and_lock(path)?);
        check_restore_finished(path)?;
        check_or_write_identity(path, owner)?;
        owner.check_stores(path)?;
        if dir.erase_marker.exists() {
            check_keys(path, key_dir, true)?;
            tracing::warn!(dir = %path.display(), "erasing obsolete data");
            dir.erase(key_dir).map_err(io_error(path))?;
        }
        Ok(dir)
    }

    /// Opens and locks a directory without data, and writes the restore marker, which prevents a
    /// node from starting until the restore finishes.
    ///
    /// Only a restore that wrote no data can be repeated. Partly restored data is never erased,
    /// because an operator may have added the only copy of other data to it.
    ///
    /// # Errors
    /// Fails if the directory contains data, or is locked, inaccessible or owned by another node.
    pub(crate) fn start_restore(
        path: &Path,
        owner: DataDirOwner,
        key_dir: Option<&Path>,
    ) -> Result<Self, DataDirError> {
        check_format(path)?;
        check_keys(path, key_dir, true)?;
        let dir = Self::new(path, owner, create_and_lock(path)?);
        if has_data(path) {
            check_restore_finished(path)?;
            return Err(DataDirError::NotEmpty(path.to_owned()));
        }
        check_or_write_identity(path, owner)?;
        owner.check_stores(path)?;
        dir.create_marker(&path.join(RESTORE_MARKER))?;
        Ok(dir)
    }

    fn new(path: &Path, owner: DataDirOwner, lock: File) -> Self {
        let erase_marker = path.join(format!("log/erasing-{}", hex::encode(owner.cluster_id)));
        Self { path: path.to_owned(), erase_marker, owner, _lock: lock }
    }

    /// Marks the stores as this node's, so that no other node opens them and deletes their files.
    ///
    /// # Errors
    /// Fails if a marker cannot be written, or if another node has just claimed a store too.
    pub(crate) fn claim_stores(&self) -> Result<(), DataDirError> {
        for dir in STORES.map(|store| self.path.join(store)) {
            self.owner.marker().create(&dir).map_err(io_error(&dir))?;
        }
        self.owner.check_stores(&self.path)
    }

    /// Makes the next [`DataDir::open`] delete the node's stores.
    ///
    /// # Errors
    /// Fails if the marker cannot be written.
    pub(crate) fn erase_at_next_start(&self) -> Result<(), DataDirError> {
        self.create_marker(&self.erase_marker)
    }

    fn create_marker(&self, path: &Path) -> Result<(), DataDirError> {
        std::fs::create_dir_all(path).and_then(|()| self.sync_markers()).map_err(io_error(path))
    }

    fn remove_marker(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_dir(path)?;
        self.sync_markers()
    }

    fn remove_file(&self, name: &str) -> io::Result<()> {
        fs_util::if_exists(std::fs::remove_file(self.path.join(name)))?;
        File::open(&self.path)?.sync_all()
    }

    fn sync_markers(&self) -> io::Result<()> {
        File::open(self.log_dir())?.sync_all()?;
        File::open(&self.path)?.sync_all()
    }

    /// Destroys the keys, and empties the directories of the stores, which may be mount points.
    /// Removes the erase marker last, so that an interrupted erasure continues at the next start.
    fn erase(&self, key_dir: Option<&Path>) -> io::Result<()> {
        while let Some((_, marker)) = generation(&self.path) {
            std::fs::remove_dir(marker)?;
        }
        self.remove_file(EFFECTIVE_CONFIG_FILE)?;
        let key_dir = resolve_key_dir(&self.path, key_dir);
        Keyring::erase(&key_dir, &self.path).map_err(io::Error::other)?;
        for dir in STORES.map(|store| self.path.join(store)).iter().filter(|dir| dir.exists()) {
            for entry in std::fs::read_dir(dir)? {
                let entry = entry?;
                match entry.file_type()?.is_dir() {
                    true if entry.path() == self.erase_marker => {}
                    true if entry.file_name() == LOST_AND_FOUND => {}
                    true => std::fs::remove_dir_all(entry.path())?,
                    false => std::fs::remove_file(entry.path())?,
                }
            }
            File::open(dir)?.sync_all()?;
        }
        self.remove_marker(&self.erase_marker)
    }

    /// Returns `true` if `path` contains `identity.json`, like every node's data directory.
    pub(crate) fn is_initialized(path: &Path) -> bool {
        path.join(IDENTITY_FILE).exists()
    }

    /// Opens and locks an existing data directory. Also returns the node and cluster that own it.
    ///
    /// # Errors
    /// Fails if the directory is locked, uninitialized, inaccessible, partly restored or obsolete.
    pub(crate) fn open_existing(path: &Path) -> Result<(Self, DataDirOwner), DataDirError> {
        check_format(path)?;
        let identity = read_identity(path)?.ok_or(DataDirError::Uninitialized(path.to_owned()))?;
        let lock = acquire_lock(path)?;
        check_restore_finished(path)?;
        let cluster_id = cluster_id::parse(&identity.cluster_id).unwrap_or_default();
        let owner = DataDirOwner { node: identity.node, cluster_id };
        let dir = Self::new(path, owner, lock);
        if dir.erase_marker.exists() {
            return Err(DataDirError::MarkedForErasure(path.to_owned()));
        }
        owner.check_stores(path).map(|()| (dir, owner))
    }

    /// Marks the restore of a backup as complete, by removing the marker that prevents the node
    /// from starting.
    ///
    /// # Errors
    /// Fails if the marker cannot be removed. The restore then counts as incomplete.
    pub(crate) fn finish_restore(&self) -> Result<(), DataDirError> {
        let path = self.path.join(RESTORE_MARKER);
        self.remove_marker(&path).map_err(io_error(&path))
    }

    /// Returns `true` if the operator has prepared the directory for a new cluster.
    pub(crate) fn allows_new_cluster(&self) -> bool {
        self.path.join(NEW_CLUSTER_FILE).exists()
    }

    /// Records that the node runs as a member with this log, so that it refuses older copies. Also
    /// withdraws the permission to create a cluster.
    ///
    /// # Errors
    /// Fails if the data directory or the log is not writable.
    pub(crate) fn record_membership(&self) -> io::Result<()> {
        let dirs = [self.log_dir(), self.path.clone()];
        let highest = dirs.iter().filter_map(|dir| generation(dir)).max();
        let number = highest.map_or(1, |(number, _)| number.saturating_add(1));
        for dir in &dirs {
            let marker = dir.join(format!("{GENERATION_PREFIX}{number}"));
            match generation(dir) {
                Some((_, old)) => std::fs::rename(old, marker)?,
                None => std::fs::create_dir(marker)?,
            }
            File::open(dir)?.sync_all()?;
        }
        self.remove_file(NEW_CLUSTER_FILE)
    }

    /// Records that the directory has at least this format, so that earlier releases refuse it.
    ///
    /// # Errors
    /// Fails if `identity.json` cannot be replaced. The call is safe to repeat.
    pub(crate) fn record_format(&self, format: Format) -> Result<(), DataDirError> {
        // Writing a missing file would hide that the volume is gone.
        match formats::format(&self.path)? {
            Some(found) if found < format => write_identity(&self.path, self.owner, format),
            _ => Ok(()),
        }
    }

    /// Returns the directory that holds the files of the Raft log.
    pub(crate) fn log_dir(&self) -> PathBuf {
        self.path.join("log")
    }

    /// Returns the directory of the sled state store.
    pub(crate) fn state_dir(&self) -> PathBuf {
        self.path.join("state")
    }

    /// Returns the path of the directory.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the directory of the snapshot files.
    pub(crate) fn snapshots_dir(&self) -> PathBuf {
        self.path.join("snapshots")
    }

    /// Returns the directory of the blob store.
    pub(crate) fn blobs_dir(&self) -> PathBuf {
        self.path.join("blobs")
    }
}

/// Returns `key_dir`, or the default key directory of the data directory `dir`.
pub(crate) fn resolve_key_dir(dir: &Path, key_dir: Option<&Path>) -> PathBuf {
    key_dir.map_or_else(|| dir.join(KEYS_DIR), Path::to_owned)
}

/// Checks that the keys belong to the data directory `dir`, and that every key that the data needs
/// is intact. Changes neither directory.
///
/// If the node `can_reseed`, the key files only have to exist: one mistake can remove a file on
/// every node, but disks fail independently.
pub(crate) fn check_keys(
    dir: &Path,
    key_dir: Option<&Path>,
    can_reseed: bool,
) -> Result<(), DataDirError> {
    let key_dir = resolve_key_dir(dir, key_dir);
    let record = read_key_record(dir).map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => DataDirError::CorruptKeyRecord(dir.to_owned()),
        _ => io_error(dir)(error),
    })?;
    // Subdirectories do not count, because an empty volume can contain `lost+found`.
    let list = |store: &str| fs_util::list_if_exists(&dir.join(store)).unwrap_or_default();
    let has_data = ["log", "state", "snapshots"].into_iter().flat_map(list).any(|it| it.is_file());
    if !keys_match(&key_dir, record.as_ref(), has_data).map_err(io_error(&key_dir))? {
        return Err(DataDirError::KeyMismatch(key_dir, dir.to_owned()));
    }
    let lost = record.and_then(|record| find_lost_key(&key_dir, &record, can_reseed));
    lost.map_or(Ok(()), |path| Err(DataDirError::KeyLost(path)))
}

/// Returns the size in bytes of every file under `dir`, keyed by relative path.
///
/// # Errors
/// Fails if a directory cannot be read. The error includes its path.
pub(crate) fn list_recursive(dir: &Path) -> anyhow::Result<BTreeMap<PathBuf, u64>> {
    let mut sizes = BTreeMap::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(current) = dirs.pop() {
        let context = fs_util::cannot_read(&current);
        for entry in std::fs::read_dir(&current).with_context(context)? {
            let entry = entry.with_context(context)?;
            let metadata = entry.metadata().with_context(context)?;
            if metadata.is_dir() {
                dirs.extend((entry.file_name() != LOST_AND_FOUND).then(|| entry.path()));
            } else {
                let path = entry.path();
                sizes.insert(path.strip_prefix(dir).unwrap_or(&path).to_owned(), metadata.len());
            }
        }
    }
    Ok(sizes)
}

/// Fails if `dir` is a data directory in a format that this release cannot open.
pub(crate) fn check_format(dir: &Path) -> Result<(), DataDirError> {
    Ok(formats::format(dir).map(drop)?)
}

/// Fails if a restore into the data directory `dir` has started and has not finished.
pub(crate) fn check_restore_finished(dir: &Path) -> Result<(), DataDirError> {
    if dir.join(RESTORE_MARKER).exists() {
        return Err(DataDirError::RestoreIncomplete(dir.to_owned()));
    }
    Ok(())
}

/// Fails if root would write to another user's directory, who could not read the new files.
pub(crate) fn check_user(dir: &Path) -> Result<(), DataDirError> {
    if rustix::process::geteuid().is_root() && dir.metadata().is_ok_and(|it| it.uid() != 0) {
        return Err(DataDirError::PermissionDenied(dir.to_owned()));
    }
    Ok(())
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> DataDirError {
    let path = path.to_owned();
    move |source| match source.kind() {
        io::ErrorKind::PermissionDenied => DataDirError::PermissionDenied(path),
        _ => DataDirError::Io { path, source },
    }
}

/// Creates the directory `dir` if it is missing, and locks it until the returned file is dropped.
///
/// # Errors
/// Fails if the directory is locked, inaccessible or has an unsupported format.
pub(crate) fn create_and_lock(dir: &Path) -> Result<File, DataDirError> {
    check_format(dir)?;
    check_user(dir)?;
    fs_util::create_private_dir(dir).map_err(io_error(dir))?;
    acquire_lock(dir)
}

fn acquire_lock(dir: &Path) -> Result<File, DataDirError> {
    let path = dir.join(LOCK_FILE);
    let file = open_lock_file(&path).map_err(io_error(&path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(DataDirError::Locked(dir.to_owned())),
        Err(TryLockError::Error(source)) => Err(io_error(&path)(source)),
    }
}

/// Opens a file that only serves as a lock, and creates it if it is missing.
pub(crate) fn open_lock_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).truncate(false).write(true).open(path)
}

fn read_identity(dir: &Path) -> Result<Option<IdentityFile>, DataDirError> {
    let path = dir.join(IDENTITY_FILE);
    let bytes = fs_util::if_exists(std::fs::read(&path)).map_err(io_error(&path))?;
    let Some(bytes) = bytes else { return Ok(None) };
    let corrupt = |source| DataDirError::CorruptIdentity { path: path.clone(), source };
    serde_json::from_slice(&bytes).map(Some).map_err(corrupt)
}

/// Checks that the data directory `dir` has a valid `identity.json`.
pub(crate) fn check_identity(dir: &Path) -> Result<(), DataDirError> {
    let missing = || io_error(&dir.join(IDENTITY_FILE))(io::ErrorKind::NotFound.into());
    read_identity(dir)?.map(drop).ok_or_else(missing)
}

/// Checks that `dir` belongs to `expected`. A directory without an owner is given to `expected`.
fn check_or_write_identity(dir: &Path, expected: DataDirOwner) -> Result<(), DataDirError> {
    let Some(identity) = read_identity(dir)? else {
        // A wrong identity would lock out the node that owns the stores.
        expected.check_stores(dir)?;
        // The node may be joining a cluster that has not finished its upgrade.
        return write_identity(dir, expected, Format::PREVIOUS);
    };
    let cluster_id = cluster_id::parse(&identity.cluster_id).unwrap_or_default();
    let found = DataDirOwner { node: identity.node, cluster_id };
    if found == expected {
        return Ok(());
    }
    Err(DataDirError::OwnerMismatch { path: dir.to_owned(), found, expected })
}

fn write_identity(dir: &Path, owner: DataDirOwner, format: Format) -> Result<(), DataDirError> {
    let path = dir.join(IDENTITY_FILE);
    let cluster_id = hex::encode(owner.cluster_id);
    let identity = IdentityFile { format: format.marker(), cluster_id, node: owner.node };
    let json = serde_json::to_string_pretty(&identity).expect("the fields are serializable") + "\n";
    fs_util::write_atomic(&path, json.as_bytes(), FileMode::Public).map_err(io_error(&path))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWNER: DataDirOwner = DataDirOwner { node: 1, cluster_id: [7; 16] };
    const OTHER: DataDirOwner = DataDirOwner { cluster_id: [0xee; 16], ..OWNER };

    fn start_restore(path: &Path, owner: DataDirOwner) -> Result<DataDir, DataDirError> {
        DataDir::start_restore(path, owner, None)
    }

    /// Returns the directory that a killed restore for `OWNER` leaves behind.
    fn interrupted_restore() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let restore = start_restore(dir.path(), OWNER).unwrap();
        std::fs::create_dir_all(restore.state_dir().join("partial")).unwrap();
        dir
    }

    /// Checks that neither a node nor a restore of either cluster uses or erases the directory.
    fn assert_refused(path: &Path) {
        for owner in [OWNER, OTHER] {
            for result in [DataDir::open(path, owner, None), start_restore(path, owner)] {
                assert!(matches!(result, Err(DataDirError::RestoreIncomplete(_))), "{result:?}");
            }
        }
        DataDir::open_existing(path).unwrap_err();
        assert!(path.join("state/partial").exists());
    }

    #[test]
    fn second_open_fails_until_lock_is_released() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::open(dir.path(), OWNER, None).unwrap();
        let error = DataDir::open(dir.path(), OWNER, None).unwrap_err();
        assert!(matches!(error, DataDirError::Locked(_)), "{error}");
        drop(first);
        DataDir::open(dir.path(), OWNER, None).unwrap();
    }

    #[test]
    fn root_cannot_open_directory_of_another_user() {
        let dir = tempfile::tempdir().unwrap();
        // Only root can give a directory away.
        if std::os::unix::fs::chown(dir.path(), Some(54_321), None).is_ok() {
            let error = DataDir::open(dir.path(), OWNER, None).unwrap_err();
            assert!(matches!(error, DataDirError::PermissionDenied(_)), "{error}");
            assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        }
    }

    #[test]
    fn refused_node_does_not_claim_directory_without_identity() {
        let dir = tempfile::tempdir().unwrap();
        DataDir::open(dir.path(), OWNER, None).unwrap().claim_stores().unwrap();
        std::fs::remove_file(dir.path().join(IDENTITY_FILE)).unwrap();
        DataDir::open(dir.path(), DataDirOwner { node: 2, ..OWNER }, None).unwrap_err();
        DataDir::open(dir.path(), OWNER, None).unwrap();
    }

    #[test]
    fn open_rejects_different_node_or_cluster() {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDir::open(dir.path(), OWNER, None).unwrap());
        for expected in
            [DataDirOwner { node: 2, ..OWNER }, DataDirOwner { cluster_id: [8; 16], ..OWNER }]
        {
            let error = DataDir::open(dir.path(), expected, None).unwrap_err();
            assert!(matches!(error, DataDirError::OwnerMismatch { .. }), "{error}");
            assert!(error.to_string().contains("node 1 of cluster 0707"), "{error}");
        }
    }

    #[test]
    fn restore_that_wrote_nothing_blocks_open_until_it_is_repeated() {
        let dir = tempfile::tempdir().unwrap();
        drop(start_restore(dir.path(), OWNER).unwrap());
        let error = DataDir::open(dir.path(), OWNER, None).unwrap_err();
        assert!(matches!(error, DataDirError::RestoreIncomplete(_)), "{error}");
        let restore = start_restore(dir.path(), OWNER).unwrap();
        std::fs::create_dir_all(restore.log_dir().join("complete")).unwrap();
        restore.finish_restore().unwrap();
        drop(restore);
        DataDir::open(dir.path(), OWNER, None).unwrap();
        let error = start_restore(dir.path(), OWNER).unwrap_err();
        assert!(matches!(error, DataDirError::NotEmpty(_)), "{error}");
    }

    #[test]
    fn restore_erasure_and_listing_ignore_lost_and_found() {
        let dir = tempfile::tempdir().unwrap();
        let recovered = Path::new("log/lost+found/#12");
        std::fs::create_dir_all(dir.path().join("log/lost+found")).unwrap();
        std::fs::write(dir.path().join(recovered), "").unwrap();
        let restore = start_restore(dir.path(), OWNER).unwrap();
        restore.finish_restore().unwrap();
        restore.erase_at_next_start().unwrap();
        drop(restore);
        DataDir::open(dir.path(), OWNER, None).unwrap();
        assert!(dir.path().join(recovered).exists());
        assert!(!list_recursive(dir.path()).unwrap().contains_key(recovered));
    }

    #[test]
    fn data_merged_into_an_interrupted_restore_is_kept_whatever_the_identity() {
        for identity in [OWNER, OTHER] {
            let dir = interrupted_restore();
            let only_copy = dir.path().join("log/only-copy");
            std::fs::create_dir(&only_copy).unwrap();
            write_identity(dir.path(), identity, Format::CURRENT).unwrap();
            assert_refused(dir.path());
            assert!(only_copy.exists());
        }
    }

    #[test]
    fn interrupted_restore_without_identity_does_not_become_a_new_cluster() {
        let dir = interrupted_restore();
        std::fs::remove_file(dir.path().join(IDENTITY_FILE)).unwrap();
        assert_refused(dir.path());
        assert!(!DataDir::is_initialized(dir.path()));
    }

    #[test]
    fn erase_marker_does_not_apply_to_the_data_of_another_cluster() {
        let dir = tempfile::tempdir().unwrap();
        DataDir::open(dir.path(), OWNER, None).unwrap().erase_at_next_start().unwrap();
        write_identity(dir.path(), OTHER, Format::CURRENT).unwrap();
        let only_copy = dir.path().join("log/only-copy");
        std::fs::create_dir(&only_copy).unwrap();
        DataDir::open(dir.path(), OTHER, None).unwrap();
        assert!(only_copy.exists());
    }

    #[test]
    fn requested_erasure_deletes_only_the_stores_and_only_once() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(dir.path(), OWNER, None).unwrap();
        let (segment, config) =
            (data_dir.log_dir().join("a/b"), dir.path().join("heliograph.toml"));
        std::fs::create_dir_all(&segment).unwrap();
        std::fs::write(&config, "").unwrap();
        data_dir.erase_at_next_start().unwrap();
        drop(data_dir);
        let key_dir = dir.path().join("custom");
        let [key, other] = ["00000001.key", "wrapping.key"].map(|name| key_dir.join(name));
        std::fs::create_dir(&key_dir).unwrap();
        std::fs::write(&key, "key").unwrap();
        std::fs::write(&other, "key").unwrap();
        let error = DataDir::open(dir.path(), OWNER, Some(&key_dir)).unwrap_err();
        assert!(matches!(error, DataDirError::KeyMismatch(..)) && key.exists(), "{error}");
        std::fs::write(dir.path().join("log/1.log"), "").unwrap();
        std::fs::write(dir.path().join(EFFECTIVE_CONFIG_FILE), "").unwrap();
        STORES.iter().for_each(|store| OWNER.marker().create(&dir.path().join(store)).unwrap());
        drop(DataDir::open(dir.path(), OWNER, Some(&key_dir)).unwrap());
        check_keys(dir.path(), Some(&key_dir), true).unwrap();
        assert!(!segment.exists() && config.exists());
        assert!(!key.exists() && other.exists());
        std::fs::create_dir_all(&segment).unwrap();
        drop(DataDir::open(dir.path(), OWNER, None).unwrap());
        assert!(segment.exists());
    }

    #[test]
    fn member_whose_files_were_moved_without_the_markers_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        DataDir::open(dir.path(), OWNER, None).unwrap().claim_stores().unwrap();
        std::fs::write(dir.path().join(EFFECTIVE_CONFIG_FILE), "").unwrap();
        std::fs::write(dir.path().join("snapshots/1.snapshot"), "").unwrap();
        let error = DataDir::open(dir.path(), OWNER, None).unwrap_err().to_string();
        assert!(error.contains("log is empty"), "{error}");
        std::fs::write(dir.path().join("log/1.log"), "").unwrap();
        DataDir::open(dir.path(), OWNER, None).unwrap();
    }

    #[test]
    fn crash_between_the_two_generation_markers_does_not_block_the_start() {
        let dir = tempfile::tempdir().unwrap();
        let open = || DataDir::open(dir.path(), OWNER, None);
        open().unwrap().claim_stores().unwrap();
        std::fs::write(dir.path().join("log/1.log"), "").unwrap();
        open().unwrap().record_membership().unwrap();
        let log_marker = |number: u8| dir.path().join(format!("log/generation-{number}"));
        std::fs::rename(log_marker(1), log_marker(2)).unwrap();
        open().unwrap().record_membership().unwrap();
        std::fs::rename(log_marker(3), log_marker(2)).unwrap();
        assert!(matches!(open(), Err(DataDirError::OutdatedLog(_))));
    }

    #[test]
    fn erased_node_is_no_longer_a_member() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(dir.path(), OWNER, None).unwrap();
        data_dir.claim_stores().unwrap();
        data_dir.record_membership().unwrap();
        data_dir.erase_at_next_start().unwrap();
        assert!(is_member(dir.path()));
        data_dir.erase(None).unwrap();
        assert!(!is_member(dir.path()));
    }

    #[test]
    fn corrupt_identity_is_distinguished_from_newer_format() {
        let dir = tempfile::tempdir().unwrap();
        let identity = dir.path().join(IDENTITY_FILE);
        std::fs::write(&identity, "{\"format\":2,\"shape\":\"new\"}").unwrap();
        let error = DataDir::open(dir.path(), OWNER, None).unwrap_err();
        assert!(matches!(error, DataDirError::UnsupportedFormat(_)), "{error}");
        for content in ["", "{", "{\"format\":1}"] {
            std::fs::write(&identity, content).unwrap();
            let error = DataDir::open(dir.path(), OWNER, None).unwrap_err();
            assert!(matches!(error, DataDirError::CorruptIdentity { .. }), "{error}");
        }
    }

    #[test]
    fn recorded_format_never_goes_back() {
        let dir = tempfile::tempdir().unwrap();
        for format in [Format::Three, Format::Three, Format::Two] {
            DataDir::open(dir.path(), OWNER, None).unwrap().record_format(format).unwrap();
            assert_eq!(formats::format(dir.path()), Ok(Some(Format::Three)));
        }
    }

    #[test]
    fn identity_file_matches_documented_format() {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDir::open(dir.path(), OWNER, None).unwrap());
        assert_eq!(
            std::fs::read_to_string(dir.path().join(IDENTITY_FILE)).unwrap(),
            "{\n  \"format\": 1,\n  \"cluster-id\": \"07070707070707070707070707070707\",\n  \
             \"node\": 1\n}\n"
        );
    }
}
