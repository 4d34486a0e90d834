//! The `SnapshotStore` and `SnapshotReceiver` traits.

use bytes::Bytes;

use crate::{Error, GroupId, GroupState, PendingCheckpoint, ScrubStep, StoreHealth};

/// Maximum bytes returned by one [`SnapshotStore::read_chunk`] call. This is a few frames on the
/// bulk connection between nodes.
pub const MAX_SNAPSHOT_CHUNK_BYTES: usize = 4 * 1024 * 1024;

/// Metadata of a complete snapshot on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// The Raft group that the snapshot belongs to.
    pub group: GroupId,
    /// Node-local snapshot id, which increases with each snapshot. Peers assign their own ids to
    /// their copies.
    pub id: u64,
    /// Position of the last Raft log entry that the snapshot includes, as opaque bytes.
    pub applied: Bytes,
    /// Size of the snapshot in bytes, as sent to peers.
    pub bytes: u64,
}

/// Stores the latest complete snapshot of each group on a node. All methods block.
pub trait SnapshotStore: Send + Sync + 'static {
    /// Returns the group's newest complete snapshot.
    fn current(&self, group: GroupId) -> Option<SnapshotInfo>;

    /// Writes the pending row changes in `frozen` to the state store, then writes a snapshot of the
    /// group's rows at exactly that log position.
    ///
    /// Once durable, the new snapshot replaces the previous one. No other checkpoint of the group
    /// can start during this call. On failure, the current snapshot is unchanged.
    fn write(&self, state: &GroupState, frozen: PendingCheckpoint) -> Result<SnapshotInfo, Error>;

    /// Durably copies a snapshot and makes the copy the current snapshot of group `to`.
    ///
    /// # Errors
    /// Returns [`Error::SnapshotSuperseded`] if the snapshot is no longer available, or
    /// [`Error::Corruption`] if a block is corrupt.
    fn copy(&self, info: &SnapshotInfo, to: GroupId) -> Result<SnapshotInfo, Error>;

    /// Reads and verifies up to `len` bytes at `offset`, capped at [`MAX_SNAPSHOT_CHUNK_BYTES`].
    /// Returns an empty chunk at the end.
    ///
    /// A partly read snapshot stays readable after it is replaced, until one of these happens:
    ///
    /// - It is read to the end.
    /// - It is not read during several more replacements.
    /// - A newer snapshot that is also being read is replaced.
    ///
    /// # Errors
    /// Returns [`Error::SnapshotSuperseded`] if the snapshot is no longer available, or
    /// [`Error::Corruption`] if a block is corrupt.
    fn read_chunk(&self, info: &SnapshotInfo, offset: u64, len: usize) -> Result<Bytes, Error>;

    /// Starts receiving a snapshot of `bytes` bytes from a peer.
    fn receive(
        &self,
        group: GroupId,
        applied: Bytes,
        bytes: u64,
    ) -> Result<Box<dyn SnapshotReceiver>, Error>;

    /// Verifies the snapshot, then atomically replaces the group's rows with its contents.
    ///
    /// The new rows are loaded in batches under a new key prefix, and one final write switches the
    /// group to that prefix. A crash therefore leaves either the old or the new rows. Row changes
    /// that are only in memory are discarded. The caller must not write rows during this call.
    fn install(&self, state: &GroupState, info: &SnapshotInfo) -> Result<(), Error>;

    /// Verifies every byte of a snapshot.
    fn verify(&self, info: &SnapshotInfo) -> Result<(), Error>;

    /// Verifies a snapshot and calls `visit` for each row in ascending key order.
    ///
    /// # Errors
    /// Returns [`Error::Corruption`] if the file is corrupt. Rows before the corruption may already
    /// have been visited.
    fn for_each_row(
        &self,
        info: &SnapshotInfo,
        visit: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<(), Error>;

    /// Verifies about `len` bytes at `offset` from disk, capped at [`MAX_SNAPSHOT_CHUNK_BYTES`]. To
    /// continue, advance `offset` by the returned byte count.
    fn scrub(&self, info: &SnapshotInfo, offset: u64, len: usize) -> Result<ScrubStep, Error>;

    /// Deletes the group's snapshot when its replica is removed from this node.
    fn remove(&self, group: GroupId);

    /// Returns the store's health, which is failed after a snapshot write or sync error. A lack of
    /// space is not a failure.
    fn health(&self) -> StoreHealth {
        StoreHealth::Healthy
    }
}

/// Receives a snapshot in chunks. Dropping it before `finish` deletes the partial file.
pub trait SnapshotReceiver: Send {
    /// Returns the number of bytes received, which is the offset of the next chunk.
    fn offset(&self) -> u64;

    /// Appends a chunk, whose `offset` must equal [`SnapshotReceiver::offset`]. Any other offset,
    /// such as a duplicate chunk's, fails with [`Error::OutOfOrder`] and has no effect.
    fn append(&mut self, offset: u64, chunk: Bytes) -> Result<(), Error>;

    /// Verifies and syncs the received snapshot, and makes it the group's current one.
    ///
    /// # Errors
    /// Returns [`Error::SnapshotSuperseded`] if the storage key was rotated during the transfer,
    /// which must then be repeated. Returns [`Error::Corruption`] if verification fails.
    fn finish(self: Box<Self>) -> Result<SnapshotInfo, Error>;
}
