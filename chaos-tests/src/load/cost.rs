//! Counts the work that a cluster does for each message or uploaded MiB. Unlike times, these counts
//! depend little on the machine, so tests can check them.

use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::Serialize;

use crate::{cluster::metric_sum, wire::ClientEndpoint};

/// The timeout of one `/metrics` request.
const METRICS_TIMEOUT: Duration = Duration::from_secs(10);

/// The work of all nodes per accepted message, including its delivery and acknowledgment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct MessageCost {
    /// Commands that shard leaders proposed. A message needs one, and its acknowledgment at most one.
    pub proposals: f64,
    /// Raft entries that shard leaders proposed. Each contains one or more commands.
    pub entries: f64,
    /// Calls between nodes, both for replication and for forwarding requests.
    pub rpcs: f64,
    /// Bytes appended to the Raft logs of all replicas.
    pub log_bytes: f64,
}

/// The work of all nodes per MiB of an uploaded file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct UploadCost {
    /// Raft entries that shard leaders proposed.
    pub entries: f64,
    /// Calls between nodes, both for replication and for forwarding requests.
    pub rpcs: f64,
    /// MiB sent between nodes. The minimum is 1 for each replica that is not on the client's node.
    pub sent_mib: f64,
    /// Bytes appended to the Raft logs of all replicas. The file's content is not in these logs.
    pub log_bytes: f64,
}

/// The `/metrics` pages of all nodes at one point in time.
#[derive(Debug)]
pub(super) struct MetricsSnapshot(String);

impl MetricsSnapshot {
    /// Reads the metrics of the given nodes, which must all be running.
    pub(super) async fn capture(endpoints: &[ClientEndpoint]) -> Result<Self> {
        let mut text = String::new();
        for endpoint in endpoints {
            let reply = endpoint.rest_client(None).get("/metrics", METRICS_TIMEOUT).await?;
            text += reply.body.as_str().context("the /metrics response is not text")?;
        }
        Ok(Self(text))
    }

    /// Returns a metric's sum over all nodes. A node does not export a counter before its first
    /// increment, so a missing metric counts as 0.
    pub(super) fn sum(&self, name: &str) -> f64 {
        metric_sum(&self.0, name).unwrap_or(0.0)
    }

    /// Returns the cost of the messages between this snapshot and the later snapshot `now`.
    pub(super) fn cost_until(&self, now: &Self) -> MessageCost {
        let accepted = "heliograph_cluster_messages_accepted_total";
        self.cost_of(now.sum(accepted) - self.sum(accepted), now)
    }

    /// Divides the work between this snapshot and the later snapshot `now` by `messages`.
    pub(super) fn cost_of(&self, messages: f64, now: &Self) -> MessageCost {
        let increase = |name| now.sum(name) - self.sum(name);
        let messages = messages.max(1.0);
        MessageCost {
            proposals: increase("heliograph_cluster_entry_commands_sum") / messages,
            entries: increase("heliograph_cluster_entry_commands_count") / messages,
            rpcs: increase("heliograph_transport_calls_total") / messages,
            log_bytes: increase("heliograph_storage_log_append_bytes_total") / messages,
        }
    }

    /// Returns the cost of an upload of `mib` MiB between this snapshot and the later `now`.
    pub(super) fn upload_cost_until(&self, now: &Self, mib: u32) -> UploadCost {
        let per_mib = |name| (now.sum(name) - self.sum(name)) / f64::from(mib);
        UploadCost {
            entries: per_mib("heliograph_cluster_entry_commands_count"),
            rpcs: per_mib("heliograph_transport_calls_total"),
            sent_mib: per_mib("heliograph_transport_sent_bytes_total") / f64::from(1_u32 << 20),
            log_bytes: per_mib("heliograph_storage_log_append_bytes_total"),
        }
    }
}
