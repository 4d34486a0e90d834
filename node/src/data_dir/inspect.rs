//! Read-only questions about a data directory, which need neither a verdict nor the lock.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use heliograph_migrations::{
    data_dir::IDENTITY_FILE,
    stamps::{Found, StampFiles},
};
use heliograph_storage::{Owner, Volume};

use super::{
    LOST_AND_FOUND,
    error::{DataDirError, io_error},
    survey,
    verdict::{Content, Refusal},
};
use crate::fs_util;

/// Returns `true` if any store in the data directory `dir` has data, or is unreadable.
pub(crate) fn has_data(dir: &Path) -> bool {
    let is_empty = |volume: Volume| {
        survey::content(&volume.path(dir)).is_ok_and(|content| content <= Content::Nothing)
    };
    !Volume::STORES.into_iter().all(is_empty)
}

/// Checks that the data directory `dir` has a valid `identity.json`.
pub(crate) fn check_identity(dir: &Path) -> Result<(), DataDirError> {
    let path = dir.join(IDENTITY_FILE);
    let files = StampFiles::new(dir, Owner::default()).map_err(Refusal::UnsupportedFormat)?;
    match files.identity().map_err(io_error(&path))? {
        Found::Intact(_) => Ok(()),
        Found::Corrupt(_) => Err(Refusal::CorruptIdentity(path).into()),
        Found::Missing => Err(io_error(&path)(io::ErrorKind::NotFound.into())),
    }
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
        for entry in fs::read_dir(&current).with_context(context)? {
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
