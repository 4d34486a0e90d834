//! TODO: describe this module.

pub(crate) mod entry;
mod handle;
mod handoff;
pub(crate) mod held_leases;
pub(crate) mod manager;
mod shard_subscriber;
mod state;
pub(crate) mod tickets;
