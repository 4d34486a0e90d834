//! Snapshot files: a group's rows as of one applied position, to purge the log behind, to rebuild
//! the state from, and to stream to a lagging peer. The layout is in
//! `docs/reference/snapshot-format.md`.

mod backend;
mod block;
mod checksum;
mod encryption;
mod engine;
mod file;
mod inspect;
mod memory;
mod receiver;
mod rows;
mod store;

#[cfg(test)]
mod compatibility_tests;
#[cfg(test)]
mod encryption_tests;
#[cfg(test)]
mod tests;

pub use file::FileSnapshots;
pub use inspect::{SnapshotReport, inspect_snapshots};
pub use memory::{MemorySnapshotDisk, MemorySnapshots};
pub use store::{MAX_SNAPSHOT_CHUNK_BYTES, SnapshotInfo, SnapshotReceiver, SnapshotStore};
