//! Read-only inspection of a stopped node's snapshot files.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;

use super::{
    backend::ReadAt,
    block::BlockReader,
    engine::{check_first_and_last_block, parse_file_name},
    file::open,
};
use crate::{
    Error, GroupId, Keyring,
    error::{io_error, list_dir},
};

/// Result of inspecting one snapshot file.
#[derive(Debug)]
pub struct SnapshotReport {
    /// Path of the snapshot file.
    pub path: PathBuf,
    /// The group id from the file name.
    pub group: GroupId,
    /// The snapshot id from the file name. A group's highest id is its current snapshot.
    pub id: u64,
    /// Size of the file in bytes.
    pub bytes: u64,
    /// The position of the last Raft log entry that the snapshot includes, or the error found while
    /// verifying the snapshot.
    pub result: Result<Bytes, Error>,
}

/// Verifies every snapshot file in `dir`, decrypting with `keys` from [`Keyring::inspect`]. Calls
/// `progress` with the size of each file after reading it.
///
/// # Errors
/// Returns [`Error::Io`] if the directory cannot be listed or a file cannot be opened.
pub fn inspect_snapshots(
    dir: &Path,
    keys: &Keyring,
    progress: &mut dyn FnMut(u64),
) -> Result<Vec<SnapshotReport>, Error> {
    let mut reports = Vec::new();
    for entry in list_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let Some((group, id)) = name.to_str().and_then(parse_file_name) else { continue };
        let path = entry.path();
        let file = open(&path).map_err(|error| io_error("open", &path, error))?;
        let bytes = file.bytes();
        let reader = BlockReader::open(Arc::new(file), path.clone(), keys);
        let result =
            reader.and_then(|reader| check_first_and_last_block(&reader, group)).and_then(|rows| {
                let applied = rows.applied().clone();
                rows.verify().map(|()| applied)
            });
        progress(bytes);
        reports.push(SnapshotReport { path, group, id, bytes, result });
    }
    reports.sort_by_key(|report| (report.group, report.id));
    Ok(reports)
}
