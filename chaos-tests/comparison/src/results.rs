//! Benchmark results, stored as one line of JSON per run so that results from several invocations
//! can be combined.

use std::{fs::File, io::Write as _, path::Path};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use crate::{resource_usage::HostInfo, stats::LatencySummary};

/// Results of one benchmark run on one cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RunResult {
    /// Name of the system and its configuration, such as `nats-sync`.
    pub system: String,
    /// Version of the benchmarked server.
    pub version: String,
    /// The machine that ran the benchmark.
    pub machine: HostInfo,
    /// Latency of a 4 KiB write with `fdatasync`, measured just before the run.
    pub sync: LatencySummary,
    /// Resident bytes of each node before any mailbox was created.
    pub initial_bytes: Vec<u64>,
    /// Resident bytes of each node after all load tests.
    pub loaded_bytes: Option<Vec<u64>>,
    /// Memory use after filling mailboxes with one message each.
    pub filled: Option<FilledMemory>,
    /// Result of each load test.
    pub loads: Vec<LoadResult>,
    /// Result of each failover test.
    pub kills: Vec<FailoverResult>,
    /// Reason for aborting the run, such as a node that did not restart after being killed.
    #[serde(default)]
    pub abort_reason: Option<String>,
}

/// Memory use of a cluster with unread mailboxes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FilledMemory {
    /// Number of mailboxes, each of which holds one message.
    pub mailboxes: u32,
    /// Resident bytes of each node.
    pub bytes: Vec<u64>,
}

/// Result of one load test.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LoadResult {
    /// Name of the test: the number of mailboxes, and either the messages in flight or the send
    /// rate.
    pub name: String,
    /// Messages accepted per second during the measurement window.
    pub accepted_per_second: f64,
    /// Messages delivered per second during the measurement window.
    pub delivered_per_second: f64,
    /// Messages rejected during the whole test, including warm-up.
    pub rejected: u64,
    /// Number of duplicate or reordered messages.
    pub out_of_order: u64,
    /// Latency from sending a message until the server confirms it.
    pub accept: LatencySummary,
    /// Latency from sending a message until a consumer receives it.
    pub deliver: LatencySummary,
    /// Average CPU cores used by the load generator.
    pub generator_cores: f64,
    /// Average CPU cores used by all nodes together.
    pub nodes_cores: f64,
    /// Average CPU cores used by unrelated processes during the test. Close to 0 on an idle
    /// machine.
    pub others_cores: Option<f64>,
}

impl LoadResult {
    /// Returns the number of messages per second that were both accepted and delivered.
    pub fn throughput(&self) -> f64 {
        self.accepted_per_second.min(self.delivered_per_second)
    }

    /// Returns the CPU seconds that all nodes used per 100,000 messages.
    pub fn node_cpu_seconds(&self) -> f64 {
        self.nodes_cores / self.throughput() * 100_000.0
    }

    /// Returns the CPU seconds that the load generator used per 100,000 messages.
    pub fn generator_cpu_seconds(&self) -> f64 {
        self.generator_cores / self.throughput() * 100_000.0
    }
}

/// Result of killing the node with the most leaderships.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct FailoverResult {
    /// Number of shards, queues or streams that the killed node led.
    pub groups_led: u32,
    /// Total number of shards, queues or streams.
    pub total_groups: u32,
    /// Milliseconds from the kill until every probed mailbox accepted a new message.
    pub all_accept_ms: f64,
}

/// Appends the result of a run to a file.
///
/// # Errors
/// Returns an error if the file cannot be opened or written.
pub fn append(path: &Path, run: &RunResult) -> Result<()> {
    let mut line = serde_json::to_string(run)?;
    line.push('\n');
    let open = File::options().create(true).append(true).open(path);
    let mut file = open.with_context(|| format!("cannot open {}", path.display()))?;
    Ok(file.write_all(line.as_bytes())?)
}

/// Reads all run results from a file.
///
/// # Errors
/// Returns an error if the file cannot be read or a line is not a valid result.
pub fn read(path: &Path) -> Result<Vec<RunResult>> {
    let text = std::fs::read_to_string(path);
    let text = text.with_context(|| format!("cannot read {}", path.display()))?;
    let runs = text.lines().map(serde_json::from_str).collect::<serde_json::Result<_>>();
    runs.with_context(|| format!("cannot parse the results in {}", path.display()))
}
