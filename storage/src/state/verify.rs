//! Reads rows and compares them with the digests that the last commits left.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use super::{
    digest::Digest,
    keys::{GroupMetaRow, PREFIX_BYTES, successor},
    store::StateStore,
};
use crate::{Error, GroupId, LogExpectations};

/// Rows read at once: 256 of 64 KiB are 16 MiB.
const SCAN_BATCH_ROWS: usize = 256;

/// Groups read at the same time while a store is opened: more would only compete for the disk.
const MAX_THREADS: usize = 4;

/// What the log must hold by what the rows' last checkpoints noted: hand it to the log's
/// configuration.
///
/// # Errors
/// When the store cannot be read.
pub fn log_expectations(store: &dyn StateStore) -> Result<LogExpectations, Error> {
    let mut expectations = LogExpectations::default();
    for (key, row) in scan_group_rows(store)? {
        let Some(group) = GroupMetaRow::group(&key) else { continue };
        let row = GroupMetaRow::decode(group, &row)?;
        if row.log_records > 0 {
            expectations.min_records.insert(group, row.log_records);
        }
    }
    Ok(expectations)
}

/// Reads all rows of all groups; the first that is not what was committed is the error.
pub(super) fn check_all_groups(
    store: &dyn StateStore,
    groups_digest: &Digest,
) -> Result<(), Error> {
    let rows = check_group_rows(store, groups_digest)?;
    let next = AtomicUsize::new(0);
    let work = || -> Result<(), Error> {
        while let Some((group, row)) = rows.get(next.fetch_add(1, Ordering::Relaxed)) {
            check_rows(store, *group, row)?;
        }
        Ok(())
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(MAX_THREADS);
    std::thread::scope(|scope| {
        let spawn =
            |_| std::thread::Builder::new().name("state-verify".into()).spawn_scoped(scope, work);
        // Where no thread can be had this one does all.
        let workers: Vec<_> =
            (1..threads.min(rows.len())).map_while(|index| spawn(index).ok()).collect();
        let mut result = work();
        for worker in workers {
            let worker_result =
                worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            result = result.and(worker_result);
        }
        result
    })
}

/// The rows of all groups, which must be those of the last commit.
pub(super) fn check_group_rows(
    store: &dyn StateStore,
    groups_digest: &Digest,
) -> Result<Vec<(GroupId, GroupMetaRow)>, Error> {
    let mut digest = Digest::default();
    let mut rows = Vec::new();
    for (key, row) in scan_group_rows(store)? {
        let Some(group) = GroupMetaRow::group(&key) else { continue };
        digest.add(&key, &row);
        rows.push((group, GroupMetaRow::decode(group, &row)?));
    }
    if digest != *groups_digest {
        return Err(corruption_error("state rows of the groups", "not those of the last commit"));
    }
    Ok(rows)
}

/// Reads all rows of a group, which must be those of its last checkpoint. Answers their bytes.
pub(super) fn check_rows(
    store: &dyn StateStore,
    group: GroupId,
    row: &GroupMetaRow,
) -> Result<u64, Error> {
    let range = row.generation.range();
    let mut from = range.from;
    let mut digest = Digest::default();
    let mut bytes = 0;
    loop {
        let rows = store.scan(&from, &range.to, SCAN_BATCH_ROWS)?;
        for (key, value) in &rows {
            digest.add(&key[PREFIX_BYTES..], value);
            bytes += (key.len() + value.len()) as u64;
        }
        match rows.last() {
            Some((last, _)) if rows.len() == SCAN_BATCH_ROWS => from = successor(last),
            _ => break,
        }
    }
    match digest == row.digest {
        true => Ok(bytes),
        false => Err(digest_mismatch_error(group)),
    }
}

/// The rows of a group are not those of its last checkpoint.
pub(crate) fn digest_mismatch_error(group: GroupId) -> Error {
    crate::metrics::state_corruption_found();
    corruption_error(
        &format!("state rows of group {}", group.0),
        "not the rows of the last checkpoint",
    )
}

fn scan_group_rows(store: &dyn StateStore) -> Result<Vec<(Bytes, Bytes)>, Error> {
    let range = GroupMetaRow::range();
    store.scan(&range.from, &range.to, usize::MAX)
}

fn corruption_error(location: &str, reason: &'static str) -> Error {
    Error::Corruption { path: location.into(), offset: 0, reason }
}
