//! The node's implementation of `ClusterAdmin`, which serves operators' requests.
//!
//! - `service`: the entry point, and the handler for admin RPCs from peers.
//! - `client`, `wire`: admin RPCs between nodes.
//! - `execute`, `meta_command`: turn an operator's command into a metadata command and propose it.
//! - `node_report`, `status`: each node's report, and the cluster status built from the reports.
//! - `voter_health`, `health_reasons`: find unhealthy voters and explain a degraded cluster.
//! - `backup`: takes consistent snapshots of all groups.
//! - `blob_loss`: accepts the loss of blobs.
//! - `clock`: confirms or resets the date after a jump of the wall clock.
//! - `dead_letters`: lists, retries and discards dead letters.
//! - `rebalance`: starts a rebalance.
//! - `upgrade`: decides whether an upgrade can be finished.

mod backup;
mod blob_loss;
mod client;
mod clock;
pub(crate) mod controller_handle;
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

/// Delay before a request to a group's leader is retried. An election lasts a few such delays.
const LEADER_RETRY_BACKOFF: Duration = Duration::from_millis(100);
