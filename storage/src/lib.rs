//! What a node keeps on disk.
//!
//! `storage` knows groups (one Raft group each), log entries, rows and snapshot files. It does not
//! know what they mean: no relays, no mailboxes, no Raft library.
//!
//! - [`LogStore`]: one segment log for all groups; an entry is durable once its [`WriteCallback`] ran with `Ok`.
//! - [`StateStore`] and [`GroupState`]: the rows of each group, an in-memory overlay over sled.
//! - [`Keyring`]: the storage keys that all of it is sealed with, and their end.
//! - snapshot files: a group's rows at one applied position, streamed to lagging peers.
//! - [`BlobStore`]: what is too large for a row, in pieces.

mod blobs;
mod encryption;
mod error;
mod file_cache;
mod file_lock;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod injected_bug;
mod log;
mod low_priority;
pub mod metrics;
mod rows;
mod scrub;
mod snapshot;
mod state;

pub use blobs::{
    BLOB_KEY_BYTES, BlobId, BlobKey, BlobStore, Checksum, FileBlobStore, MAX_BLOB_CHUNK_BYTES,
    MemoryBlobDisk, MemoryBlobStore, checksum_of, compute_root_checksum,
};
pub use encryption::{KeyEntropy, KeyStatus, Keyring, MemoryKeyDisk, RetirementProgress};
pub use error::{Error, is_disk_failure};
pub use log::{
    Corruption, DEFAULT_SEGMENT_BYTES, LogExpectations, MAX_APPEND_BYTES, MAX_SEGMENT_BYTES,
    MAX_VOTE_BYTES, MIN_SEGMENT_BYTES, RecoveryReport, SegmentLog, SegmentLogConfig, TornWrite,
    inspect_log,
    memory::{MemoryLog, MemoryLogDisk, WriteNotifier},
    store::{GroupLogState, LogEntry, LogPosition, LogStore, StoreHealth, WriteCallback},
};
pub use rows::{MemoryRows, RowsRead, RowsWrite};
pub use scrub::ScrubStep;
pub use snapshot::{
    FileSnapshots, MAX_SNAPSHOT_CHUNK_BYTES, MemorySnapshotDisk, MemorySnapshots, SnapshotInfo,
    SnapshotReceiver, SnapshotReport, SnapshotStore, inspect_snapshots,
};
pub use state::{
    CrashOutcome, GroupReadGuard, GroupState, GroupStateReport, GroupWriteGuard, Lookup,
    MAX_BATCH_BYTES, MAX_KEY_BYTES, MAX_VALUE_BYTES, MemoryStateDisk, MemoryStore,
    PendingCheckpoint, SledConfig, SledStore, StateInspection, StateOpenOutcome, StateStore,
    StoreKeyRange, inspect_state, log_expectations,
};

use serde::{Deserialize, Serialize};

/// How many files a node with so many groups has open at most: the segments and the values that are read
/// now and again, a snapshot of each group, and what is written, synced, locked or
/// received, pieces of blobs too.
pub const fn max_file_descriptors(groups: usize) -> usize {
    2 * file_cache::MAX_OPEN_FILES + groups + 96
}

/// A Raft group. Group 0 is `meta`; the shards follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct GroupId(pub u32);
