//! Verifies stored rows against the digests saved by the last commits.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use super::{
    digest::Digest,
    keys::{GroupMetaRow, PREFIX_BYTES, successor},
    store::StateStore,
};
use crate::{Error, GroupId, LogExpectations};

/// Rows read per scan. With 64 KiB values, this is at most 16 MiB.
const SCAN_BATCH_ROWS: usize = 256;

/// Maximum number of groups verified in parallel at startup. More threads would only compete for
/// the disk.
const MAX_THREADS: usize = 4;

/// Returns the minimum number of log records that each Raft group must have. Each group's last
/// checkpoint saved this number. Put the result in the log's configuration, so that log recovery
/// can detect lost records.
///
/// # Errors
/// Returns an error if the group metadata rows are unreadable or corrupt.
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

/// Verifies the rows of all groups against their digests, and returns the first error.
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
        // If no worker thread can be spawned, the current thread does all the work.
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

/// Returns the metadata row of every Raft group, after checking that the rows together match the
/// checksum `groups_digest`.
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
        return Err(corruption_error(
            "group metadata rows",
            "the digest of the rows does not match the digest saved by the last commit",
        ));
    }
    Ok(rows)
}

/// Checks that a Raft group's rows match the checksum that its last checkpoint saved. Returns the
/// total size of the rows in bytes.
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

/// Returns the error for rows that do not match their checkpoint digest, and counts it in the
/// metrics.
pub(crate) fn digest_mismatch_error(group: GroupId) -> Error {
    crate::metrics::state_corruption_found();
    corruption_error(
        &format!("state rows of group {}", group.0),
        "the digest of the rows does not match the digest saved by the last checkpoint",
    )
}

fn scan_group_rows(store: &dyn StateStore) -> Result<Vec<(Bytes, Bytes)>, Error> {
    let range = GroupMetaRow::range();
    store.scan(&range.from, &range.to, usize::MAX)
}

fn corruption_error(location: &str, reason: &'static str) -> Error {
    Error::Corruption { path: location.into(), offset: 0, reason }
}
