//! The reasons why a command cannot use a data directory.

use std::{
    io,
    path::{Path, PathBuf},
};

use super::verdict::Refusal;

/// Error returned when a data directory cannot be opened or restored into.
#[derive(Debug, thiserror::Error)]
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
    /// The verdict forbids the command.
    #[error(transparent)]
    Refused(#[from] Refusal),
}

/// Returns the conversion for an error of an access to `path`.
pub(super) fn io_error(path: &Path) -> impl FnOnce(io::Error) -> DataDirError + use<> {
    let path = path.to_owned();
    move |source| match source.kind() {
        io::ErrorKind::PermissionDenied => DataDirError::PermissionDenied(path),
        _ => DataDirError::Io { path, source },
    }
}
