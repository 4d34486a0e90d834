//! The cluster's deterministic state machines.
//!
//! This crate uses no system clock, randomness, network or `async`, so replicas that apply the same
//! commands reach the same state. `heliograph_cluster` replicates the commands with Raft.
//!
//! - [`machine`]: the state machine of a shard, and the delivery state of a mailbox.
//! - [`model`]: keys and other basic types.

pub mod machine;
pub mod model;
