//! Configuration and size limits of the segment log.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use crate::{GroupId, Keyring};

/// Default size of a log segment file. Starting a new segment costs three syncs, so this size is
/// large enough to make that rare. It is also small enough that disk space is reclaimed quickly.
pub const DEFAULT_SEGMENT_BYTES: u64 = 64 << 20;
/// Minimum segment size, which keeps the header and state record a small part of a segment.
pub const MIN_SEGMENT_BYTES: u64 = 16 << 10;
/// Maximum segment size. Offsets are `u32`, and an append may extend past the configured size.
pub const MAX_SEGMENT_BYTES: u64 = 1 << 30;
/// Maximum size of one append. This also bounds how far one write can exceed the queue limit.
pub const MAX_APPEND_BYTES: usize = 64 << 20;
/// Maximum size of a vote. Real votes are tens of bytes, and every segment repeats them.
pub const MAX_VOTE_BYTES: usize = 4 << 10;

/// Minimum entry cache size per group. It holds a few hundred 256-byte messages, so that
/// replication does not need to read from disk.
const MIN_GROUP_CACHE_BYTES: usize = 64 << 10;

/// The settings of a [`SegmentLog`](super::SegmentLog).
#[derive(Clone, Debug)]
pub struct SegmentLogConfig {
    /// Directory for the log's files, created if missing. It must not contain other files.
    pub dir: PathBuf,
    /// Size of each segment file, in bytes.
    pub segment_bytes: u64,
    /// Maximum bytes of recent entries cached in memory per group.
    pub max_group_cache_bytes: usize,
    /// Maximum bytes of recent entries cached for all groups together. Each group gets an equal
    /// share, but at least 64 KiB.
    pub max_total_cache_bytes: usize,
    /// Minimum time between two syncs while the log is busy, so that more writes share each sync. A
    /// write to an idle log is synced immediately.
    pub min_sync_interval: Duration,
    /// Maximum number of bytes in the log's write queue. While the queue is at this limit, new
    /// writes block.
    pub max_queue_bytes: usize,
    /// Maximum number of writes in the log's write queue. While the queue is at this limit, new
    /// writes block.
    pub max_queue_writes: usize,
    /// Approximate maximum number of bytes written and synced in one batch.
    pub max_batch_bytes: usize,
    /// A random value, generated for every open. It seeds the checksums so that an attacker cannot
    /// craft a payload that parses as a log record.
    pub salt: u64,
    /// The keyring used to encrypt entries.
    pub keys: Keyring,
    /// The minimum number of log records that each Raft group must have, according to the node's
    /// other files. Recovery uses this to detect lost records.
    pub expectations: LogExpectations,
}

impl SegmentLogConfig {
    /// Returns the default configuration for an unencrypted log in `dir`. `salt` must be random.
    pub fn new(dir: impl Into<PathBuf>, salt: u64) -> Self {
        SegmentLogConfig {
            dir: dir.into(),
            segment_bytes: DEFAULT_SEGMENT_BYTES,
            // Cache up to 2 MiB of log entries per Raft group, which fits two entries of the
            // maximum size (1 MiB). That is enough, because a shard replicates only one entry at a
            // time. If a follower needs older entries, they are read from disk.
            max_group_cache_bytes: 2 << 20,
            // With 16 shards, each shard gets 512 KiB of entry cache. That holds about 1 second of
            // traffic at 1,000 messages of 256 bytes per second.
            max_total_cache_bytes: 8 << 20,
            // A sync on a local NVMe disk takes about 0.1 ms. Under load, waiting 10 times as long
            // between syncs lets many writes share one sync.
            min_sync_interval: Duration::from_millis(1),
            // Limit the write queue to 64 MiB, which a 500 MB/s disk writes in about 0.1 s. A
            // longer queue would only add latency.
            max_queue_bytes: 64 << 20,
            max_queue_writes: 64 << 10,
            // Limit each write batch to 8 MiB. This is large enough to use the disk's full
            // bandwidth, and small enough to delay a queued Raft vote by at most about 10 ms.
            max_batch_bytes: 8 << 20,
            salt,
            keys: Keyring::unencrypted(),
            expectations: LogExpectations::default(),
        }
    }

    /// Returns the entry cache size per group, in bytes, when there are `groups` groups.
    pub(super) fn group_cache_bytes(&self, groups: usize) -> usize {
        let share = self.max_total_cache_bytes / groups.max(1);
        share.max(MIN_GROUP_CACHE_BYTES).min(self.max_group_cache_bytes)
    }
}

/// The minimum number of log records that each Raft group must have, according to the node's other
/// files.
///
/// A group with fewer records has lost data and is reported as corrupt. See
/// [`log_expectations`](crate::log_expectations).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogExpectations {
    /// Minimum number of log records that each Raft group must have. A record is one write to the
    /// log, such as an append or a vote. Counting Raft entries would not work, because it would
    /// miss lost votes, and because Raft may truncate entries.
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
