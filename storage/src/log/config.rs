//! How the segment log is set up.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use crate::{GroupId, Keyring};

/// The default size of a segment: large enough that rolling (three syncs) is rare, small enough
/// that space comes back soon.
pub const DEFAULT_SEGMENT_BYTES: u64 = 64 << 20;
/// A segment is at least this, so that its header and state record stay a small part of it.
pub const MIN_SEGMENT_BYTES: u64 = 16 << 10;
/// A segment is at most this: offsets are `u32`, and an append may go past the nominal size.
pub const MAX_SEGMENT_BYTES: u64 = 1 << 30;
/// The largest append: what one write may add to the queue's bound.
pub const MAX_APPEND_BYTES: usize = 64 << 20;
/// The largest vote: a vote is some tens of bytes, and each segment repeats it.
pub const MAX_VOTE_BYTES: usize = 4 << 10;

/// The least share of memory for recent entries that a group has, however many there are: some
/// hundred messages of 256 bytes, so that what is being replicated need not come from the files.
const MIN_GROUP_CACHE_BYTES: usize = 64 << 10;

/// The settings of a [`SegmentLog`](super::SegmentLog).
#[derive(Clone, Debug)]
pub struct SegmentLogConfig {
    /// The directory of the log's files; made when missing. It must hold nothing else.
    pub dir: PathBuf,
    /// The size of a segment file.
    pub segment_bytes: u64,
    /// How many bytes of recent entries are kept in memory for each group, at most.
    pub max_group_cache_bytes: usize,
    /// How many of all groups together: each may have its share of it, though never less than
    /// 64 KiB.
    pub max_total_cache_bytes: usize,
    /// The least time from one sync to the next while many writes come in; a write that finds the
    /// log idle never waits.
    pub min_sync_interval: Duration,
    /// Calls that write block while this many bytes are queued.
    pub max_queue_bytes: usize,
    /// Calls that write block while this many writes are queued.
    pub max_queue_writes: usize,
    /// About how many bytes one write and sync take at most.
    pub max_batch_bytes: usize,
    /// Unpredictable bytes, drawn anew for every open: they enter the checksums, so that nobody can
    /// craft a payload that reads as a record.
    pub salt: u64,
    /// What entries are sealed with.
    pub keys: Keyring,
    /// What other files of the node noted of the log.
    pub expectations: LogExpectations,
}

impl SegmentLogConfig {
    /// The defaults for a log in `dir`, which seals nothing. `salt` must come from a random generator.
    pub fn new(dir: impl Into<PathBuf>, salt: u64) -> Self {
        SegmentLogConfig {
            dir: dir.into(),
            segment_bytes: DEFAULT_SEGMENT_BYTES,
            // One entry of a shard is under way at a time, and twice the largest (1 MiB) fits. A
            // follower further behind is sent what the files hold.
            max_group_cache_bytes: 2 << 20,
            // With 16 shards half a MiB each: where messages are of 256 bytes, a second of 1,000.
            max_total_cache_bytes: 8 << 20,
            // A sync of a local NVMe takes some 0.1 ms: under load, ten times that makes batches.
            min_sync_interval: Duration::from_millis(1),
            // About 0.1 s of a disk at 500 MB/s: more would only be latency.
            max_queue_bytes: 64 << 20,
            max_queue_writes: 64 << 10,
            // Long enough for full bandwidth, short enough that a vote waits some 10 ms at most.
            max_batch_bytes: 8 << 20,
            salt,
            keys: Keyring::unencrypted(),
            expectations: LogExpectations::default(),
        }
    }

    /// How many bytes of recent entries each of `groups` groups may keep in memory.
    pub(super) fn group_cache_bytes(&self, groups: usize) -> usize {
        let share = self.max_total_cache_bytes / groups.max(1);
        share.max(MIN_GROUP_CACHE_BYTES).min(self.max_group_cache_bytes)
    }
}

/// What the log must hold at least, by other files of the node: see
/// [`log_expectations`](crate::log_expectations). A group with less has lost something and is
/// reported as damaged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogExpectations {
    /// The least number of records of a group. Records count, and not entries, because votes count
    /// too and Raft may truncate entries.
    pub min_records: BTreeMap<GroupId, u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_cache_budget_is_divided_among_groups() {
        let config = SegmentLogConfig::new("log", 1);
        assert_eq!(config.group_cache_bytes(3), config.max_group_cache_bytes);
        assert_eq!(config.group_cache_bytes(16), config.max_total_cache_bytes / 16);
        assert_eq!(config.group_cache_bytes(10_000), MIN_GROUP_CACHE_BYTES);
        let small = SegmentLogConfig { max_group_cache_bytes: 1, ..config };
        assert_eq!(small.group_cache_bytes(16), 1);
    }
}
