//! The lock that gives one process at a time access to a data directory.

use std::{
    fs::{File, OpenOptions, TryLockError},
    io,
    os::unix::fs::MetadataExt as _,
    path::Path,
};

use super::{
    error::{DataDirError, io_error},
    verdict::Refusal,
};
use crate::fs_util;

/// Name of the lock file. The operating system releases the lock when the process exits.
const LOCK_FILE: &str = "lock";

/// Fails if root would write to another user's directory, who could not read the new files.
pub(crate) fn check_user(dir: &Path) -> Result<(), DataDirError> {
    if rustix::process::geteuid().is_root() && dir.metadata().is_ok_and(|it| it.uid() != 0) {
        return Err(DataDirError::PermissionDenied(dir.to_owned()));
    }
    Ok(())
}

/// Creates the directory `dir` if it is missing, and locks it until the returned file is dropped.
/// The caller must have a verdict.
///
/// # Errors
/// Fails if the directory is locked or inaccessible.
pub(crate) fn create_and_lock(dir: &Path) -> Result<File, DataDirError> {
    check_user(dir)?;
    fs_util::create_private_dir(dir).map_err(io_error(dir))?;
    let path = dir.join(LOCK_FILE);
    lock(dir, open_lock_file(&path).map_err(io_error(&path))?)
}

/// Locks the data directory `dir` without creating or modifying its lock file.
///
/// # Errors
/// Fails if the directory is locked, inaccessible or has no lock file.
pub(crate) fn lock_read_only(dir: &Path) -> Result<File, DataDirError> {
    let path = dir.join(LOCK_FILE);
    let file = fs_util::if_exists(File::open(&path)).map_err(io_error(&path))?;
    lock(dir, file.ok_or_else(|| Refusal::Uninitialized(dir.to_owned()))?)
}

fn lock(dir: &Path, file: File) -> Result<File, DataDirError> {
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(DataDirError::Locked(dir.to_owned())),
        Err(TryLockError::Error(source)) => Err(io_error(&dir.join(LOCK_FILE))(source)),
    }
}

/// Opens a file that only serves as a lock, and creates it if it is missing.
pub(crate) fn open_lock_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).truncate(false).write(true).open(path)
}
