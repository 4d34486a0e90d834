//! Snapshot files, which hold a group's rows at one applied position.
//!
//! Snapshots allow purging the log, rebuilding the state store, and catching up a lagging peer. The
//! format has three layers: `rows` encodes the contents, `block` splits them into blocks, and
//! `encryption` encrypts each block.

mod backend;
mod block;
mod builder;
mod checksum;
mod encryption;
mod engine;
mod file;
mod inspect;
#[cfg(feature = "test-util")]
mod memory;
mod rows;

#[cfg(test)]
mod compatibility_tests;
#[cfg(test)]
mod encryption_tests;
#[cfg(test)]
mod tests;

pub use builder::SnapshotBuilder;
pub use engine::{MAX_SNAPSHOT_CHUNK_BYTES, SnapshotInfo, SnapshotReceiver, SnapshotStore};
pub use inspect::{SnapshotReport, inspect_snapshots};
#[cfg(feature = "test-util")]
pub use memory::MemorySnapshotDisk;
