//! The rows of each Raft group on this node: durable ordered rows ([`StateStore`]), and the
//! write-behind view of one group over them ([`GroupState`]).
//!
//! ```text
//! reads ──> active layer ──> frozen layer ──> store (sled)
//! writes ─> active layer      │                 ^
//!             │ freeze()      │ commit()        │ one atomic batch: net change + applied
//!             └──────────────>└─────────────────┘
//! ```
//! In the store neighbouring rows share a page: sled knows where each page stands, and pages and large
//! values are in files beside it.
//!
//! Nothing here is under an acknowledgement: what the layers hold is in the log, and the store can
//! be rebuilt from snapshot file and log at any time.

mod digest;
mod disk_file;
mod frozen;
mod gaps;
mod group_rows;
mod group_state;
mod inspect;
mod journal;
mod keys;
mod layer;
mod layers;
mod memory_store;
mod page;
mod row_seal;
mod scrub;
mod sled_collect;
mod sled_commit;
mod sled_config;
mod sled_database;
mod sled_log;
mod sled_open;
mod sled_pack;
mod sled_pages;
mod sled_record;
mod sled_reseal;
mod sled_store;
mod sled_trust;
mod sled_version;
mod store;
mod values;
mod verify;

#[cfg(test)]
mod contract_test;
#[cfg(test)]
mod group_state_test;
#[cfg(test)]
mod model_test;
#[cfg(test)]
mod scrub_test;

pub(crate) use digest::Digest;
pub use frozen::PendingCheckpoint;
pub use group_rows::{GroupReadGuard, GroupWriteGuard};
pub use group_state::GroupState;
pub(crate) use group_state::RowSource;
pub use inspect::{GroupStateReport, StateInspection, inspect_state};
#[cfg(any(test, fuzzing))]
pub(crate) use journal::fuzz as fuzz_journal;
pub use keys::StoreKeyRange;
pub use memory_store::{CrashOutcome, MemoryStateDisk, MemoryStore};
#[cfg(any(test, fuzzing))]
pub(crate) use page::fuzz as fuzz_page;
pub use sled_config::{SledConfig, StateOpenOutcome};
pub use sled_store::SledStore;
pub use store::{Lookup, MAX_BATCH_BYTES, MAX_KEY_BYTES, MAX_VALUE_BYTES, StateStore};
pub use verify::log_expectations;
