//! Verifies a stopped node's state database and reports the result per group.

use std::path::Path;

use bytes::Bytes;

use super::{
    sled_store::{SledStore, config::SledConfig},
    verify::{check_group_rows, check_rows, log_expectations},
};
use crate::{Error, GroupId, Keyring, LogExpectations};

/// Result of inspecting a state database.
#[derive(Debug)]
pub struct StateInspection {
    /// One report per group.
    pub groups: Vec<GroupStateReport>,
    /// The minimum number of Raft log records that each group must have, according to its last
    /// checkpoint.
    pub expectations: LogExpectations,
}

/// Result of verifying the rows of one Raft group in the state database.
#[derive(Debug)]
pub struct GroupStateReport {
    /// The inspected Raft group.
    pub group: GroupId,
    /// Position of the last Raft log entry that the group's last checkpoint includes.
    pub applied: Option<Bytes>,
    /// Total size of the group's rows in bytes, or the error found while verifying them.
    pub result: Result<u64, Error>,
}

/// Verifies all rows of the database in `dir`, decrypting with `keys` from [`Keyring::inspect`].
///
/// Opening sled modifies its files, so `dir` must be a disposable copy. Calls `progress` with the
/// bytes read for each group.
///
/// # Errors
/// Returns an error if the database as a whole is unreadable. A starting node would quarantine and
/// rebuild it.
pub fn inspect_state(
    dir: &Path,
    config: &SledConfig,
    keys: &Keyring,
    progress: &mut dyn FnMut(u64),
) -> Result<StateInspection, Error> {
    let (store, _) = SledStore::open_index(dir, config, keys)?;
    let rows = check_group_rows(&store, &store.groups_digest())?;
    let mut groups = Vec::with_capacity(rows.len());
    for (group, row) in rows {
        let result = check_rows(&store, group, &row);
        progress(result.as_ref().copied().unwrap_or(0));
        groups.push(GroupStateReport { group, applied: row.applied, result });
    }
    Ok(StateInspection { groups, expectations: log_expectations(&store)? })
}
