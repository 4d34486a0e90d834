//! The state store, which holds the rows of each Raft group on this node.
//!
//! [`StateStore`] provides durable ordered rows. [`GroupState`] is one group's view of them, with
//! write-back memtables in front.
//!
//! ```text
//! reads ──> active memtable ──> frozen memtable ──> store (sled)
//! writes ─> active memtable      │                    ^
//!             │ freeze()         │ commit()           │ one atomic batch: net change + applied
//!             └─────────────────>└────────────────────┘
//! ```
//!
//! The store groups adjacent rows into pages. sled indexes the pages, while pages and large values
//! are kept in separate value files. Small changes to a page are buffered, so that one rewrite of
//! the page covers the changes of many checkpoints.
//!
//! Acknowledged writes do not depend on the state store. Memtable contents are also in the Raft
//! log, and the store can always be rebuilt from the snapshot and the log.

mod digest;
mod disk_file;
mod group_state;
mod guards;
mod inspect;
mod journal;
mod keys;
#[cfg(feature = "test-util")]
mod memory_store;
mod memtable;
mod page;
mod scrub;
mod sled_store;
mod store;
mod value_codec;
mod value_log;
mod verify;

#[cfg(test)]
mod contract_tests;
#[cfg(test)]
mod group_state_tests;
#[cfg(test)]
mod model_tests;
#[cfg(test)]
mod scrub_tests;

pub(crate) use digest::Digest;
pub use group_state::GroupState;
pub use guards::{DiskRead, GroupReadGuard, GroupWriteGuard};
pub use inspect::{GroupStateReport, StateInspection, inspect_state};
#[cfg(any(test, fuzzing))]
pub use journal::fuzz as fuzz_journal;
pub use keys::MAX_KEY_BYTES;
#[cfg(feature = "test-util")]
pub use memory_store::{CrashOutcome, MemoryStateDisk, MemoryStore};
pub use memtable::set::PendingCheckpoint;
#[cfg(any(test, fuzzing))]
pub use page::fuzz as fuzz_page;
pub use sled_store::{
    SledStore,
    config::{SledConfig, StateOpenOutcome},
};
pub use store::{MAX_BATCH_BYTES, ReadMode, StateStore};
pub use verify::log_expectations;
