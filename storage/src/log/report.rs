//! The report produced by log recovery.

use std::{collections::BTreeMap, path::PathBuf};

use crate::{Error, GroupId, GroupLogState};

/// Location and description of corrupt or missing log data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Corruption {
    /// Path of the affected file, or of the log directory.
    pub path: PathBuf,
    /// Byte offset of the corruption in the file.
    pub offset: u64,
    /// Description of the corruption.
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

/// An incomplete write at the end of the log. It was never synced, so recovery discarded it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornWrite {
    /// Path of the log's last segment.
    pub path: PathBuf,
    /// Byte offset at which the valid log data ends.
    pub offset: u64,
}

/// Result of recovering the Raft log at startup.
///
/// A group in `corrupt_groups` has lost records that were already synced. Its writes fail with
/// [`Error::Corruption`], so it cannot vote. After
/// [`LogStore::drop_group`](crate::LogStore::drop_group) deletes the group, the replica rejoins as
/// a learner and copies its data from the leader again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// Groups that lost records, each with the location where the loss was detected.
    pub corrupt_groups: BTreeMap<GroupId, Corruption>,
    /// The recovered log state of each group.
    pub groups: BTreeMap<GroupId, GroupLogState>,
    /// All corrupt locations, including those that affect no group.
    pub corruptions: Vec<Corruption>,
    /// The incomplete write that recovery found and discarded at the end of the log, if any.
    pub torn_write: Option<TornWrite>,
    /// Number of segment files.
    pub segments: usize,
    /// Number of segments loaded from their index files instead of being read.
    pub indexed_segments: usize,
    /// Number of valid records in all segments.
    pub records: u64,
    /// Number of bytes read during recovery.
    pub bytes_read: u64,
    /// Number of times this log has been opened, including this time.
    pub epoch: u64,
}
