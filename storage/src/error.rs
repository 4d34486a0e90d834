//! The storage error type and I/O error helpers.

use std::{
    fs::{self, DirEntry, File},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

/// A storage error. It implements `Clone` because one failed sync fails every write that waited for
/// it.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A read, write or sync failed. After a failed write or sync, the store rejects all later
    /// writes with [`Error::FailSafe`].
    #[error("{operation} failed for {path}: {source}")]
    Io {
        /// The operation that failed, such as `"fdatasync"`.
        operation: &'static str,
        /// Path of the affected file or directory.
        path: PathBuf,
        /// The error returned by the operating system.
        source: Arc<io::Error>,
    },
    /// Data on disk is corrupt. The affected replica must not vote.
    #[error("corrupt data in {path} at byte {offset}: {reason}")]
    Corruption {
        /// Path of the corrupt file.
        path: PathBuf,
        /// Byte offset of the corruption in the file.
        offset: u64,
        /// Description of the check that failed.
        reason: &'static str,
    },
    /// An earlier write or sync failed. The store rejects writes until the node restarts on a
    /// healthy disk.
    #[error(
        "storage rejects writes after an earlier write error: fix the disk, then restart the \
         node"
    )]
    FailSafe,
    /// The requested Raft log entries have already been purged (deleted from the start of the log).
    #[error("log entries up to index {purged} have been purged")]
    Purged {
        /// Index of the last purged entry.
        purged: u64,
    },
    /// A value or batch exceeds the store's size limit.
    #[error("size of {bytes} bytes exceeds the limit of {max_bytes} bytes")]
    TooLarge {
        /// Size of the rejected value or batch, in bytes.
        bytes: usize,
        /// Maximum allowed size, in bytes.
        max_bytes: usize,
    },
    /// This build does not support the file's format version.
    #[error("{path} has format version {version}, which this build does not support")]
    UnsupportedVersion {
        /// Path of the unsupported file.
        path: PathBuf,
        /// Format version found in the file.
        version: u32,
    },
    /// The state database failed. It is rebuilt from the snapshot and log at the next startup.
    #[error("state database error: {0}")]
    State(Arc<sled::Error>),
    /// The snapshot was replaced by a newer one. Retry with the newer snapshot.
    #[error("the snapshot was replaced by a newer one")]
    SnapshotSuperseded,
    /// Snapshot data arrived at the wrong offset. Either a chunk does not directly follow the data
    /// received so far, or the transfer was finished before all data had arrived.
    #[error("snapshot data is out of order: expected offset {expected}, got {actual}")]
    OutOfOrder {
        /// Byte offset at which the next chunk must start.
        expected: u64,
        /// Byte offset of the rejected chunk, or the snapshot's length if finishing failed.
        actual: u64,
    },
    /// A key file is intact, but it is wrapped and no wrapping key was given.
    #[error("{path} is encrypted with a wrapping key, but no wrapping key was given")]
    WrappingKeyMissing {
        /// Path of the key file.
        path: PathBuf,
    },
    /// A key file is intact, but none of the given wrapping keys decrypts it.
    #[error("{path} is encrypted with a different wrapping key")]
    WrappingKeyMismatch {
        /// Path of the key file.
        path: PathBuf,
    },
    /// A non-blocking read needs data that is only on disk. Repeat it after the disk was read.
    #[error("the data is not in memory")]
    WouldBlock,
    /// The store was closed.
    #[error("the store is closed")]
    Closed,
}

impl Error {
    /// Returns `true` if a file could not be created or extended for lack of bytes or inodes.
    ///
    /// A failed sync never counts, because it leaves the contents of the disk unknown.
    pub fn is_out_of_space(&self) -> bool {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(
            self,
            Self::Io { operation: "create" | "write" | "rename", source, .. }
                if matches!(source.kind(), StorageFull | QuotaExceeded)
        )
    }

    /// Returns `true` if the error means that the disk is full, read-only or failing. Such an error
    /// does not imply that stored data is corrupt.
    pub fn is_disk_failure(&self) -> bool {
        match self {
            Self::Io { source, .. } => is_disk_failure(source),
            Self::State(error) => {
                matches!(&**error, sled::Error::Io(error) if is_disk_failure(error))
            }
            _ => false,
        }
    }
}

/// Returns `true` if the I/O error means that the disk is full, read-only or failing.
pub fn is_disk_failure(error: &io::Error) -> bool {
    /// The `EIO` error number, which is the same on all supported Linux platforms.
    const EIO: i32 = 5;
    use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | ReadOnlyFilesystem)
        || error.raw_os_error() == Some(EIO)
}

/// Creates an [`Error::Io`] for a failed operation on `path`.
pub(crate) fn io_error(operation: &'static str, path: &Path, source: io::Error) -> Error {
    Error::Io { operation, path: path.to_path_buf(), source: Arc::new(source) }
}

/// Syncs a directory so that file creations, renames and deletions in it are durable.
pub(crate) fn sync_dir(dir: &Path) -> Result<(), Error> {
    let result = File::open(dir).and_then(|dir| dir.sync_all());
    result.map_err(|source| io_error("fsync", dir, source))
}

/// Returns the entries of a directory.
pub(crate) fn list_dir(dir: &Path) -> Result<impl Iterator<Item = Result<DirEntry, Error>>, Error> {
    let list_error = move |error| io_error("list", dir, error);
    Ok(fs::read_dir(dir).map_err(list_error)?.map(move |entry| entry.map_err(list_error)))
}

/// Returns [`Error::TooLarge`] if `bytes` exceeds `max_bytes`.
pub(crate) fn check_size(bytes: usize, max_bytes: usize) -> Result<(), Error> {
    if bytes > max_bytes { Err(Error::TooLarge { bytes, max_bytes }) } else { Ok(()) }
}
