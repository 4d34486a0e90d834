//! How a node answers its operators, who see it through `ClusterAdmin`.
//!
//! - `command`: what the registry is told for a change; `change`: brings it to the meta leader.
//! - `blob_loss`: accepts the loss of blobs.
//! - `clock`: confirms or resets the date after a jump of the wall clock.
//! - `copy`: copies of groups, for backups.
//! - `rebalance`: has the meta leader even the load out.
//! - `stuck`: what waits for a person, and what becomes of it.
//! - `report`: what one node tells of itself; `compose`: the cluster out of all reports, pure.
//! - `voters`: which voters are healthy; `reasons`: why the cluster is not healthy.
//! - `upgrade`: whether one can be finished, pure.
//! - `wire`: what nodes ask each other for it.
//! - `service`: the node's `ClusterAdmin`.

mod backup;
mod blob_loss;
mod client;
mod clock;
mod dead_letters;
mod execute;
mod health_reasons;
mod meta_command;
mod node_report;
mod rebalance;
mod service;
mod status;
mod upgrade;
mod voter_health;
mod wire;

use std::time::Duration;

pub(crate) use backup::BackupSnapshots;
pub(crate) use service::{AdminService, handle_rpc};
pub(crate) use voter_health::{VoterChange, check_voter_changes};

/// The pause before a group's leader is looked for again: an election takes a few of them.
const LEADER_RETRY_BACKOFF: Duration = Duration::from_millis(100);
