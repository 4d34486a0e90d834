//! Sessions of the clients that are connected to this node.
//!
//! A session subscribes to its mailbox at the shard's leader, pushes deliveries to its connection
//! and reports acknowledgements. Sessions survive leader changes by resubscribing.

pub(crate) mod entry;
mod handle;
mod handoff;
pub(crate) mod held_leases;
pub(crate) mod manager;
mod shard_subscriber;
mod state;
pub(crate) mod tickets;
