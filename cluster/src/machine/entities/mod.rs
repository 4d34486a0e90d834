//! Entities in a shard's rows: one command changes any of them. A pure function of (rows, command), like
//! all of the state machine; a domain's rules are in [`heliograph_cluster_api::entities`] and never run here.
//!
//! A version is the number of the change of the whole shard that was an entity's last, so that none comes
//! twice, even if an entity goes and comes again. An entity without rows has none, and leaves nothing.

mod apply;
mod command;
mod layout;
mod outbox;
pub mod queries;
mod rows;

pub use command::{
    EntityAddress, EntityChange, EntityCommand, EntityOutcome, OutboxEpoch, RoutedMessage,
};

pub(super) use apply::{
    apply, count_rejected, fire_skipped_timers, next_due, process_due, route, stamp_timers,
    start_epoch,
};
pub(super) use layout::shard_wide_range;

#[cfg(test)]
mod tests;
