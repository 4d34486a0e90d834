//! Helpers for opening a sled database: error classification, lock checks, marker files,
//! quarantine and syncing.

use std::{
    fs::{self, File},
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::Arc,
};

use rustix::io::Errno;

use crate::{Error, error::io_error, file_lock::lock};

/// Name of sled's main database file.
pub(crate) const DATABASE_FILE: &str = "db";

/// Maximum number of unreadable databases kept for inspection. Their data is also in the snapshots
/// and log.
const MAX_QUARANTINED: u32 = 2;

/// An empty file that makes the next startup verify all rows. A store creates it when it fails,
/// because the index digest does not reveal corruption in the value files.
pub(crate) const VERIFY_MARKER_FILE: &str = "verify-rows";

/// Runs a sled call and converts a panic into an error.
pub(crate) fn catch_sled_panic<T>(call: impl FnOnce() -> sled::Result<T>) -> Result<T, Error> {
    let result = catch_unwind(AssertUnwindSafe(call));
    let panic_to_error = |_| Err(sled::Error::ReportableBug("sled panicked".to_owned()));
    result.unwrap_or_else(panic_to_error).map_err(|error| Error::State(Arc::new(error)))
}

/// Returns `true` if the error is caused by the database's contents, not by the environment.
pub(crate) fn is_corruption(error: &Error) -> bool {
    match error {
        Error::State(error) => match &**error {
            sled::Error::Io(error) => !is_environment_error(error),
            _ => true,
        },
        Error::Corruption { .. } => true,
        _ => false,
    }
}

/// Returns `true` if the I/O error comes from the environment, such as a full disk, and does not
/// indicate that the database is corrupt.
fn is_environment_error(error: &io::Error) -> bool {
    const ENVIRONMENT_ERRNOS: [Errno; 9] = [
        Errno::ACCESS,
        Errno::PERM,
        Errno::NOSPC,
        Errno::DQUOT,
        Errno::MFILE,
        Errno::NFILE,
        Errno::NOMEM,
        Errno::ROFS,
        Errno::IO,
    ];
    Errno::from_io_error(error).is_some_and(|errno| ENVIRONMENT_ERRNOS.contains(&errno))
}

/// Returns an error if another process has the database open. This check prevents a database that
/// is in use from being moved aside as corrupt.
///
/// If the database is locked, waits briefly before failing. The lock may still be held by a process
/// that was just killed, or by a writer thread of a store that was just dropped.
pub(crate) fn ensure_not_locked(dir: &Path) -> Result<(), Error> {
    let path = dir.join(DATABASE_FILE);
    let file = match File::open(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(io_error("open", &path, error)),
    };
    lock(&file).map_err(|error| io_error("lock", &path, error.into()))
}

/// Returns `true` if `dir` contains the file `name`.
pub(crate) fn has_file(dir: &Path, name: &str) -> Result<bool, Error> {
    let path = dir.join(name);
    path.try_exists().map_err(|error| io_error("open", &path, error))
}

/// Durably creates [`VERIFY_MARKER_FILE`].
pub(crate) fn request_verification(dir: &Path) -> io::Result<()> {
    File::create(dir.join(VERIFY_MARKER_FILE))?;
    File::open(dir)?.sync_all()
}

/// Removes [`VERIFY_MARKER_FILE`]. The removal is not synced, because a file that reappears only
/// causes another verification.
pub(crate) fn clear_verification_request(dir: &Path) -> Result<(), Error> {
    let path = dir.join(VERIFY_MARKER_FILE);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(io_error("remove", &path, error))
        }
        _ => Ok(()),
    }
}

/// Renames the unreadable database directory `dir` with the suffix `.damaged-1` or `.damaged-2`,
/// and creates an empty directory in its place.
///
/// If both names are taken, `.damaged-2` is overwritten. `.damaged-1` is always kept, because it
/// shows the original problem.
pub(crate) fn quarantine(dir: &Path) -> Result<PathBuf, Error> {
    let quarantine_path = |number: u32| {
        let mut name = dir.file_name().unwrap_or_default().to_owned();
        name.push(format!(".damaged-{number}"));
        dir.with_file_name(name)
    };
    let unused = (1..MAX_QUARANTINED).map(quarantine_path).find(|path| !path.exists());
    let target = unused.unwrap_or_else(|| quarantine_path(MAX_QUARANTINED));
    if target.exists() {
        fs::remove_dir_all(&target).map_err(|error| io_error("remove", &target, error))?;
    }
    fs::rename(dir, &target).map_err(|error| io_error("rename", dir, error))?;
    fs::create_dir_all(dir).map_err(|error| io_error("create", dir, error))?;
    Ok(target)
}

/// Syncs what sled does not: its directory entries, its config file, and data that a killed process
/// left in the page cache.
pub(crate) fn sync_all(dir: &Path) -> Result<(), Error> {
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
    let files = [DATABASE_FILE, "conf", "blobs"].map(|name| dir.join(name));
    let dirs = [Some(dir.to_path_buf()), parent.map(Path::to_path_buf)];
    for path in files.into_iter().chain(dirs.into_iter().flatten()) {
        let file = File::open(&path).map_err(|error| io_error("open", &path, error))?;
        file.sync_all().map_err(|error| io_error("fsync", &path, error))?;
    }
    Ok(())
}
