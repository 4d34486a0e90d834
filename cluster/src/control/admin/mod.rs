//! The node's implementation of `ClusterAdmin`, which serves operators' requests.
//!
//! - `service`: the entry point for operators.
//! - `client`: sends admin requests to a node or to the leader of a group.
//! - `handler`: the components that the handlers of admin requests use.
//! - `execute`: turns an operator's command into a metadata command and proposes it.
//! - `desired`: applies a desired state, and reports the progress toward it.
//! - `admission`, `admission_rules`: admit nodes that ask to join without a token.
//! - `report`, `node_report`, `status`: each node's report, and the cluster status built from them.
//! - `voter_health`, `health_reasons`: find unhealthy voters and explain a degraded cluster.
//! - `zone_survival`: decides whether the cluster would survive the loss of a zone.
//! - `zone_status`, `zone_metrics`: report that result, and the round-trip times between zones.
//! - `backup`, `snapshots`: take consistent snapshots of all groups.
//! - `dead_letters`: lists, retries and discards dead letters.
//! - `leader_operations`: starts a rebalance, adjusts the date, and accepts the loss of blobs.
//! - `controller_handle`: passes a rebalance request to the placement controller.
//! - `feature_activation`: decides whether an upgrade can be finished, which enables new features.

mod admission;
mod admission_rules;
mod backup;
pub(crate) mod client;
mod controller_handle;
pub(crate) mod dead_letters;
mod desired;
mod execute;
mod feature_activation;
mod handler;
mod health_reasons;
pub(crate) mod leader_operations;
mod node_report;
pub(crate) mod report;
pub(crate) mod service;
pub(crate) mod snapshots;
mod status;
mod voter_health;
pub(crate) mod zone_metrics;
mod zone_status;
mod zone_survival;
#[cfg(test)]
mod zone_tests;

use std::time::Duration;

pub(crate) use self::{
    admission::Admission,
    client::AdminClient,
    controller_handle::ControllerHandle,
    handler::AdminHandler,
    node_report::NodeReporter,
    service::AdminService,
    voter_health::{VoterChange, VoterCheck},
};

/// Delay before a request to a group's leader is retried. An election lasts a few such delays.
const LEADER_RETRY_BACKOFF: Duration = Duration::from_millis(100);
