//! What opening the segment log found.

use std::{collections::BTreeMap, path::PathBuf};

use crate::{Error, GroupId, GroupLogState};

/// Bytes that are not what was written, or are not there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Corruption {
    /// The file, or the directory where a file is missing.
    pub path: PathBuf,
    /// Where in the file.
    pub offset: u64,
    /// What is wrong.
    pub reason: &'static str,
}

impl From<Corruption> for Error {
    fn from(corruption: Corruption) -> Error {
        Error::Corruption {
            path: corruption.path,
            offset: corruption.offset,
            reason: corruption.reason,
        }
    }
}

/// A write that never finished: nothing of it was durable, and it was cut.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornWrite {
    /// The last file of the log.
    pub path: PathBuf,
    /// Where the log ends.
    pub offset: u64,
}

/// What opening the log found.
///
/// A group in `damaged` has lost records that were durable. It takes no writes (each answers
/// [`Error::Corruption`]), so it cannot vote, until [`LogStore::drop_group`](crate::LogStore::drop_group)
/// forgets it: the replica then comes back as a learner and is re-seeded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// The groups that lost something, with where it was noticed.
    pub corrupt_groups: BTreeMap<GroupId, Corruption>,
    /// What the log holds of each group.
    pub groups: BTreeMap<GroupId, GroupLogState>,
    /// All places of damage, also those that cost no group anything.
    pub corruptions: Vec<Corruption>,
    /// The unfinished write at the end, if there was one.
    pub torn_write: Option<TornWrite>,
    /// The segment files there are.
    pub segments: usize,
    /// Those that were not read, since their outlines tell what is in them.
    pub indexed_segments: usize,
    /// The sound records in them.
    pub records: u64,
    /// The bytes read.
    pub bytes_read: u64,
    /// Which open of this log it is, from 1.
    pub epoch: u64,
}
