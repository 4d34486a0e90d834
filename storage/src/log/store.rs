//! The `LogStore` trait: durable Raft log storage shared by all groups on a node.

use std::{future::Future, ops::Range, pin::Pin};

use bytes::Bytes;

use crate::{Error, GroupId, ScrubStep};

/// The Raft term and index of a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogPosition {
    /// The term of the leader that proposed the entry.
    pub term: u64,
    /// The entry's index; indexes of a group are contiguous.
    pub index: u64,
}

/// An entry in a group's Raft log. The payload is opaque to storage, and clones share it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// Term and index of the entry.
    pub position: LogPosition,
    /// The entry's opaque payload.
    pub payload: Bytes,
}

/// Summary of a Raft group's log: its saved vote, its last purged entry and its last entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupLogState {
    /// The last saved Raft vote, as opaque bytes.
    pub vote: Option<Bytes>,
    /// Position of the last purged entry.
    pub purged: Option<LogPosition>,
    /// Term and index of the last log entry. If all entries have been purged, this equals `purged`.
    pub last: Option<LogPosition>,
}

/// Called once, on any thread, when a write becomes durable (`Ok`) or fails permanently (`Err`).
pub type WriteCallback = Box<dyn FnOnce(Result<(), Error>) + Send>;

/// Whether a store still accepts writes.
#[derive(Clone, Debug)]
pub enum StoreHealth {
    /// The store accepts writes.
    Healthy,
    /// A write or sync failed with this error. All later writes fail with [`Error::FailSafe`].
    FailSafe(Error),
}

/// Raft log storage for all groups on a node.
///
/// A group's writes take effect in call order and are immediately visible to [`LogStore::read`] and
/// [`LogStore::group`]. A write is durable once its [`WriteCallback`] receives `Ok`. A group's
/// callbacks also run in call order. Write calls block only while the write queue is full.
pub trait LogStore: Send + Sync + 'static {
    /// Returns the ids of all groups in the log.
    fn groups(&self) -> Vec<GroupId>;

    /// Returns the log state of `group`, or the default state if the group has never been written.
    fn group(&self, group: GroupId) -> GroupLogState;

    /// Returns how many log records of `group` have been synced since the group was created or last
    /// deleted. Returns 0 if this store does not count records.
    ///
    /// Each append, vote, truncation and purge is a record. Checkpoints save this number so that
    /// the next startup can detect lost records.
    fn durable_record_count(&self, group: GroupId) -> u64 {
        let _ = group;
        0
    }

    /// Returns the approximate size in bytes of the group's entries after `index`.
    fn bytes_after(&self, group: GroupId, index: u64) -> u64;

    /// Returns the index up to which the group's log must be purged to keep at most `bytes` bytes
    /// of its newest entries. Returns 0 if all entries fit in `bytes`.
    ///
    /// Sizes are counted as in [`LogStore::bytes_after`]. The cost is linear in the number of
    /// entries that fit.
    fn index_before_tail(&self, group: GroupId, bytes: u64) -> u64;

    /// Appends entries that follow the group's last one without a gap.
    fn append(&self, group: GroupId, entries: Vec<LogEntry>, done: WriteCallback);

    /// Saves the group's vote.
    fn save_vote(&self, group: GroupId, vote: Bytes, done: WriteCallback);

    /// Removes every entry after `index` (all of them for `None`).
    fn truncate_after(&self, group: GroupId, index: Option<u64>, done: WriteCallback);

    /// Removes the group's log entries up to and including `up_to`. After a snapshot is installed,
    /// `up_to` may be beyond the last entry in the log.
    fn purge(&self, group: GroupId, up_to: LogPosition, done: WriteCallback);

    /// Deletes all of the group's entries and its vote.
    fn drop_group(&self, group: GroupId, done: WriteCallback);

    /// Reads the entries in `range` in order, up to about `max_bytes` bytes but at least one entry
    /// if any exists.
    ///
    /// Recent entries come from memory. Older entries are read from disk without blocking async
    /// threads.
    fn read(
        &self,
        group: GroupId,
        range: Range<u64>,
        max_bytes: usize,
    ) -> Pin<Box<dyn Future<Output = Result<Vec<LogEntry>, Error>> + Send>>;

    /// Returns the corruption error if `group` has lost log records that were already synced. A
    /// corrupt group rejects writes. It must be deleted and then copied again from the leader.
    fn corruption(&self, group: GroupId) -> Option<Error>;

    /// Reads about `max_bytes` more bytes of the log from disk and verifies their checksums. Blocks
    /// on disk I/O.
    ///
    /// Each call continues where the previous call stopped. When the end of the log is reached,
    /// Raft groups that lost records are marked corrupt (see [`LogStore::corruption`]).
    fn scrub(&self, max_bytes: usize) -> Result<ScrubStep, Error>;

    /// Checks that no file that the next start needs has been deleted, replaced or truncated.
    /// Blocks on disk I/O. Only [`Self::scrub`] verifies the records.
    ///
    /// # Errors
    /// Returns [`Error::Io`] with the path of such a file. The log keeps using its open handle.
    fn check_files(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Incrementally builds the segment indexes that speed up the next open. Blocks on disk I/O.
    ///
    /// Reads about `max_bytes` bytes and returns the number read, or 0 if there is nothing to
    /// index.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the disk fails or is full. No data is lost, because indexes are
    /// optional.
    fn build_indexes(&self, max_bytes: usize) -> Result<u64, Error> {
        let _ = max_bytes;
        Ok(0)
    }

    /// Checks that the disk still completes syncs, without changing the log. This call never
    /// blocks.
    ///
    /// `done` runs after all earlier writes are durable. If the log is idle, it syncs a file just
    /// for this check. `done` therefore does not run while the disk is stalled.
    fn probe(&self, done: WriteCallback) {
        self.append(GroupId(0), Vec::new(), done);
    }

    /// Returns whether the store still accepts writes.
    fn health(&self) -> StoreHealth;

    /// Finishes queued writes and closes the files. Later calls fail with [`Error::Closed`].
    fn close(&self);
}
