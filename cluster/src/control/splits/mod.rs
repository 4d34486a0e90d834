//! Online shard splits. `docs/design/replication.md#shard-splits` explains the design.
//!
//! A split forks a Raft group. Each replica of the parent shard makes a local copy of itself, which
//! follows the parent's log up to the entry that divides the slots. From that entry on, the copy is
//! a replica of the child shard. No data crosses the network.
//!
//! - `policy` decides when a shard is split automatically.
//! - `coordinator` runs on the parent's leader and takes a split through its steps.
//! - `forker` makes the local copy on each of the parent's replicas, and reports its progress.

mod coordinator;
pub(crate) mod forker;
mod policy;

pub(crate) use self::{
    coordinator::SplitCoordinator,
    forker::{ForkSlot, Forker, StateOpener},
};
