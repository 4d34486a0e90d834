//! The data directory of a node: one process at a time, one node for ever.

use std::{
    fs::{File, OpenOptions, TryLockError},
    io,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use crate::{
    cluster_id,
    fs_util::{self, FileMode},
};

/// The version of the directory's layout. A binary opens its own version alone.
const FORMAT_VERSION: u32 = 1;
/// The lock: held as long as the process lives, whatever ends it.
pub(crate) const LOCK_FILE: &str = "lock";
/// The first life of a node's disk.
const INITIAL_INCARNATION: u32 = 1;
/// Where the storage keys lie, unless elsewhere.
pub(crate) const KEYS_DIR: &str = "keys";
/// There while a restore fills the directory.
const RESTORE_MARKER_FILE: &str = "restoring";
/// Whose directory it is.
const IDENTITY_FILE: &str = "identity.json";

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum DataDirError {
    /// Another process has it.
    #[error(
        "the data directory {0} is in use by another process; stop that one first, or give this node a directory of its own (`node.data-dir`)"
    )]
    Locked(PathBuf),
    /// It cannot be read or written.
    #[error("cannot use the data directory {path}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The identity file is not one.
    #[error(
        "{path} is damaged; restore it from a backup, or let this node join anew with an empty directory"
    )]
    CorruptIdentity {
        /// The file.
        path: PathBuf,
        /// Why.
        source: serde_json::Error,
    },
    /// It is no node's.
    #[error("{0} is not the data directory of a node")]
    Uninitialized(PathBuf),
    /// A restore did not come to its end.
    #[error(
        "a restore into {0} was interrupted: empty the directory, and the storage keys' if they lie elsewhere, then restore again"
    )]
    RestoreIncomplete(PathBuf),
    /// There is something to be lost.
    #[error("the data directory {0} holds a node's data already: restore into an empty one")]
    NotEmpty(PathBuf),
    /// The directory belongs to another node.
    #[error(
        "the data directory {path} belongs to {found}, but the configuration says {expected}; check `node.id`, `cluster.id` and `node.data-dir`"
    )]
    OwnerMismatch {
        /// The directory.
        path: PathBuf,
        /// Whose it is.
        found: DataDirOwner,
        /// Who wants it.
        expected: DataDirOwner,
    },
    /// The directory has another layout.
    #[error(
        "the data directory {path} has format {found}, this version of heliograph reads format {FORMAT_VERSION}; use the version that wrote it"
    )]
    UnsupportedFormat {
        /// The directory.
        path: PathBuf,
        /// Its format.
        found: u32,
    },
}

/// Whose directory it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DataDirOwner {
    /// The node.
    pub(crate) node: u16,
    /// Its cluster.
    pub(crate) cluster_id: [u8; 16],
}

impl std::fmt::Display for DataDirOwner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "node {} of cluster {}", self.node, hex::encode(self.cluster_id))
    }
}

/// The identity file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct IdentityFile {
    format: u32,
    cluster_id: String,
    node: u16,
    /// Counts the lives of this node's disk.
    incarnation: u32,
}

/// The format alone, to tell a newer layout from damage.
#[derive(Deserialize)]
struct FormatHeader {
    format: u32,
}

/// An opened data directory.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    incarnation: u32,
    /// Dropping it lets the next process in.
    _lock: File,
}

impl DataDir {
    /// Locks `path` for `owner`; an empty directory becomes `owner`'s.
    ///
    /// # Errors
    /// When another process has it, it belongs to somebody else, or cannot be used.
    pub(crate) fn open(path: &Path, owner: DataDirOwner) -> Result<Self, DataDirError> {
        fs_util::create_private_dir(path).map_err(io_error(path))?;
        let lock = acquire_lock(path)?;
        if path.join(RESTORE_MARKER_FILE).exists() {
            return Err(DataDirError::RestoreIncomplete(path.to_owned()));
        }
        let incarnation = match read_identity(path)? {
            Some(identity) => {
                check_owner(path, &identity, owner)?;
                identity.incarnation
            }
            None => write_identity(path, owner)?,
        };
        Ok(Self { path: path.to_owned(), incarnation, _lock: lock })
    }

    /// Whether the directory belongs to somebody.
    pub(crate) fn is_initialized(path: &Path) -> bool {
        path.join(IDENTITY_FILE).exists()
    }

    /// Locks a directory that belongs to somebody, and answers to whom.
    ///
    /// # Errors
    /// When another process has it, it is nobody's, or cannot be used.
    pub(crate) fn open_existing(path: &Path) -> Result<(Self, DataDirOwner), DataDirError> {
        let identity = read_identity(path)?;
        let identity = identity.ok_or_else(|| DataDirError::Uninitialized(path.to_owned()))?;
        let lock = acquire_lock(path)?;
        let cluster_id = cluster_id::parse(&identity.cluster_id).unwrap_or_default();
        let owner = DataDirOwner { node: identity.node, cluster_id };
        let incarnation = identity.incarnation;
        Ok((Self { path: path.to_owned(), incarnation, _lock: lock }, owner))
    }

    /// Notes that a restore fills the directory from now on: nobody opens it until it has ended.
    ///
    /// # Errors
    /// When there is data already, or the note cannot be written.
    pub(crate) fn start_restore(&self) -> Result<(), DataDirError> {
        if [self.log_dir(), self.state_dir(), self.snapshots_dir(), self.blobs_dir()]
            .iter()
            .any(|path| path.exists())
        {
            return Err(DataDirError::NotEmpty(self.path.clone()));
        }
        let path = self.path.join(RESTORE_MARKER_FILE);
        fs_util::write_atomic(&path, b"", FileMode::Public).map_err(io_error(&path))
    }

    /// Notes that the restore has come to its end.
    ///
    /// # Errors
    /// When the note cannot be removed: then it does not count as ended.
    pub(crate) fn finish_restore(&self) -> Result<(), DataDirError> {
        let path = self.path.join(RESTORE_MARKER_FILE);
        let result = std::fs::remove_file(&path).and_then(|()| File::open(&self.path)?.sync_all());
        result.map_err(io_error(&path))
    }

    /// Counts the lives of this node's disk: peers refuse an earlier one.
    pub(crate) fn incarnation(&self) -> u32 {
        self.incarnation
    }

    /// The segment log's directory.
    pub(crate) fn log_dir(&self) -> PathBuf {
        self.path.join("log")
    }

    /// sled's directory.
    pub(crate) fn state_dir(&self) -> PathBuf {
        self.path.join("state")
    }

    /// The storage keys' directory, unless they have one elsewhere.
    pub(crate) fn keys_dir(&self) -> PathBuf {
        self.path.join(KEYS_DIR)
    }

    /// The snapshot files' directory.
    pub(crate) fn snapshots_dir(&self) -> PathBuf {
        self.path.join("snapshots")
    }

    /// The directory of what is too large for rows.
    pub(crate) fn blobs_dir(&self) -> PathBuf {
        self.path.join("blobs")
    }
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> DataDirError {
    let path = path.to_owned();
    move |source| DataDirError::Io { path, source }
}

fn acquire_lock(dir: &Path) -> Result<File, DataDirError> {
    let path = dir.join(LOCK_FILE);
    let result = OpenOptions::new().create(true).truncate(false).write(true).open(&path);
    let file = result.map_err(io_error(&path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(DataDirError::Locked(dir.to_owned())),
        Err(TryLockError::Error(source)) => Err(io_error(&path)(source)),
    }
}

fn read_identity(dir: &Path) -> Result<Option<IdentityFile>, DataDirError> {
    let path = dir.join(IDENTITY_FILE);
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io_error(&path)(error)),
    };
    let corrupt = |source| DataDirError::CorruptIdentity { path: path.clone(), source };
    let FormatHeader { format } = serde_json::from_slice(&bytes).map_err(corrupt)?;
    if format != FORMAT_VERSION {
        return Err(DataDirError::UnsupportedFormat { path: dir.to_owned(), found: format });
    }
    serde_json::from_slice(&bytes).map(Some).map_err(corrupt)
}

/// Whether the identity file in `dir` can be read.
pub(crate) fn check_identity(dir: &Path) -> Result<(), DataDirError> {
    let path = dir.join(IDENTITY_FILE);
    match read_identity(dir)? {
        Some(_) => Ok(()),
        None => Err(io_error(&path)(io::ErrorKind::NotFound.into())),
    }
}

fn check_owner(
    dir: &Path,
    identity: &IdentityFile,
    expected: DataDirOwner,
) -> Result<(), DataDirError> {
    let cluster_id = cluster_id::parse(&identity.cluster_id).unwrap_or_default();
    let found = DataDirOwner { node: identity.node, cluster_id };
    if found == expected {
        return Ok(());
    }
    Err(DataDirError::OwnerMismatch { path: dir.to_owned(), found, expected })
}

fn write_identity(dir: &Path, owner: DataDirOwner) -> Result<u32, DataDirError> {
    let path = dir.join(IDENTITY_FILE);
    let identity = IdentityFile {
        format: FORMAT_VERSION,
        cluster_id: hex::encode(owner.cluster_id),
        node: owner.node,
        incarnation: INITIAL_INCARNATION,
    };
    let mut bytes = serde_json::to_vec_pretty(&identity)
        .map_err(|source| DataDirError::CorruptIdentity { path: path.clone(), source })?;
    bytes.push(b'\n');
    fs_util::write_atomic(&path, &bytes, FileMode::Public).map_err(io_error(&path))?;
    Ok(INITIAL_INCARNATION)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWNER: DataDirOwner = DataDirOwner { node: 1, cluster_id: [7; 16] };

    #[test]
    fn incarnation_is_read_from_identity_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b");
        assert_eq!(DataDir::open(&path, OWNER).unwrap().incarnation(), 1);
        let identity = path.join(IDENTITY_FILE);
        let incremented =
            std::fs::read_to_string(&identity).unwrap().replace("n\": 1\n", "n\": 2\n");
        std::fs::write(&identity, incremented).unwrap();
        assert_eq!(DataDir::open(&path, OWNER).unwrap().incarnation(), 2);
    }

    #[test]
    fn second_open_fails_until_lock_is_released() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::open(dir.path(), OWNER).unwrap();
        let error = DataDir::open(dir.path(), OWNER).unwrap_err();
        assert!(matches!(error, DataDirError::Locked(_)), "{error}");
        drop(first);
        DataDir::open(dir.path(), OWNER).unwrap();
    }

    #[test]
    fn open_rejects_different_node_or_cluster() {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDir::open(dir.path(), OWNER).unwrap());
        for expected in
            [DataDirOwner { node: 2, ..OWNER }, DataDirOwner { cluster_id: [8; 16], ..OWNER }]
        {
            let error = DataDir::open(dir.path(), expected).unwrap_err();
            assert!(matches!(error, DataDirError::OwnerMismatch { .. }), "{error}");
            assert!(error.to_string().contains("node 1 of cluster 0707"), "{error}");
        }
    }

    #[test]
    fn incomplete_restore_blocks_open_and_existing_data_blocks_restore() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(dir.path(), OWNER).unwrap();
        data_dir.start_restore().unwrap();
        drop(data_dir);
        let error = DataDir::open(dir.path(), OWNER).unwrap_err();
        assert!(matches!(error, DataDirError::RestoreIncomplete(_)), "{error}");
        std::fs::remove_file(dir.path().join(RESTORE_MARKER_FILE)).unwrap();
        let data_dir = DataDir::open(dir.path(), OWNER).unwrap();
        data_dir.start_restore().unwrap();
        data_dir.finish_restore().unwrap();
        std::fs::create_dir(data_dir.log_dir()).unwrap();
        let error = data_dir.start_restore().unwrap_err();
        assert!(matches!(error, DataDirError::NotEmpty(_)), "{error}");
        drop(data_dir);
        DataDir::open(dir.path(), OWNER).unwrap();
    }

    #[test]
    fn corrupt_identity_is_distinguished_from_newer_format() {
        let dir = tempfile::tempdir().unwrap();
        let identity = dir.path().join(IDENTITY_FILE);
        std::fs::write(&identity, "{\"format\":2,\"shape\":\"new\"}").unwrap();
        let error = DataDir::open(dir.path(), OWNER).unwrap_err();
        assert!(matches!(error, DataDirError::UnsupportedFormat { found: 2, .. }), "{error}");
        for content in ["", "{", "{\"format\":1}"] {
            std::fs::write(&identity, content).unwrap();
            let error = DataDir::open(dir.path(), OWNER).unwrap_err();
            assert!(matches!(error, DataDirError::CorruptIdentity { .. }), "{error}");
        }
    }

    #[test]
    fn identity_file_matches_documented_format() {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDir::open(dir.path(), OWNER).unwrap());
        assert_eq!(
            std::fs::read_to_string(dir.path().join(IDENTITY_FILE)).unwrap(),
            "{\n  \"format\": 1,\n  \"cluster-id\": \"07070707070707070707070707070707\",\n  \
             \"node\": 1,\n  \"incarnation\": 1\n}\n"
        );
    }
}
