//! The metadata group (Raft group 0), which stores members, shard placement and cluster settings.

pub(crate) mod client_limits;
mod command;
pub(crate) mod features;
pub(crate) mod group_ids;
pub(crate) mod group_placement;
pub(crate) mod member;
pub(crate) mod runtime_settings;
mod state_machine;
#[cfg(test)]
mod state_machine_tests;
pub(crate) mod topology;
mod v1;

pub(crate) use command::{MetadataCommand, MetadataOutcome};
pub(crate) use state_machine::MetadataStateMachine;
