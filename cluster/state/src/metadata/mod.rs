//! The metadata group (Raft group 0), which stores members, shard placement and cluster settings.

mod command;
pub mod desired;
#[cfg(test)]
mod desired_tests;
mod enrollment;
#[cfg(test)]
mod enrollment_tests;
pub mod features;
pub mod group_ids;
pub mod group_placement;
pub mod leader_zones;
pub mod member;
pub mod scopes;
#[cfg(test)]
mod scopes_tests;
pub mod settings;
pub mod shard_map;
mod state_machine;
#[cfg(test)]
mod state_machine_tests;
pub mod topology;

pub use command::{Enrollment, MetadataCommand, MetadataOutcome};
pub use state_machine::MetadataStateMachine;
