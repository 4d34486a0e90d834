//! The cluster's deterministic state machines.
//!
//! This crate uses no system clock, randomness, network or `async`, so replicas that apply the same
//! commands reach the same state. `heliograph_cluster` replicates the commands with Raft.
//!
//! - [`machine`]: the state machine of a shard, and the delivery state of a mailbox.
//! - [`metadata`]: the state machine of the metadata group (members, placement and settings).
//! - [`placement`]: the planner that assigns replicas to nodes.
//! - [`model`]: keys and other basic types.

pub mod machine;
pub mod metadata;
pub mod model;
pub mod placement;
