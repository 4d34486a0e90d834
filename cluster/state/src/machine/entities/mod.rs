//! Stores entities in a shard's rows and applies changes to them.
//!
//! One command can change any of the shard's entities. The application rules are defined through
//! [`heliograph_cluster_api::entities`] and never run in the state machine.
//!
//! An entity's version is the value of a shard-wide change counter at the entity's last change.
//! Versions therefore never repeat, even if an entity is deleted and created again. An entity
//! without rows has no version and uses no storage.

mod apply;
mod charges;
mod forks;
mod layout;
mod outbox;
pub mod owned;
pub mod queries;
mod rows;
pub(super) mod split;

pub use super::command::entities::{
    EntityAddress, EntityChange, EntityCommand, EntityOutcome, OutboxEpoch, RoutedMessage,
};

pub(super) use apply::{apply, change_rows_to_read, check_change, next_due, process_due, route};
pub(super) use charges::charge_change;
pub use charges::{WriteCost, change_costs};
pub(super) use forks::record_split;
pub use layout::{RowType, row_type};
pub(super) use layout::{index_range, shard_wide_range};

#[cfg(test)]
mod tests;
