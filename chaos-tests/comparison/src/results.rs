//! Benchmark results, stored as one line of JSON per run so that results from several invocations
//! can be combined.

use std::{fs::File, io::Write as _, path::Path};

use anyhow::{Context as _, Result};
use heliograph_chaos_tests::histogram::LatencySummary;
use serde::{Deserialize, Serialize};

/// Lowest ratio of delivered to accepted messages at which the recipients count as keeping up. The
/// margin covers the messages that are in transit when the measurement window ends.
const MIN_DELIVERED_RATIO: f64 = 0.9;

/// Results of one benchmark run on one cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RunResult {
    /// Name of the system and its configuration, such as `NATS, fsync`.
    pub system: String,
    /// Version of the benchmarked server.
    pub version: String,
    /// The CPUs of the machine that ran the benchmark.
    pub machine: String,
    /// Latency of a 4 KiB write with `fdatasync`, measured just before the run.
    pub sync: LatencySummary,
    /// Average CPU cores used by unrelated processes during the run. Close to 0 on an idle machine.
    pub unrelated_cores: f64,
    /// Result of each load test.
    pub loads: Vec<LoadResult>,
    /// Milliseconds from killing a node until every probed mailbox accepted a new message.
    pub failover_ms: Option<f64>,
}

/// Result of one load test.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LoadResult {
    /// Name of the test: the number of mailboxes, and either the messages in flight or the send
    /// rate.
    pub name: String,
    /// Whether the test sent at a fixed rate, to measure latency instead of throughput.
    pub fixed_rate: bool,
    /// Messages accepted per second during the measurement window.
    pub accepted_per_second: f64,
    /// Messages delivered per second during the measurement window.
    pub delivered_per_second: f64,
    /// Messages rejected during the whole test, including warm-up.
    pub rejected: u64,
    /// Number of duplicate or reordered messages.
    pub out_of_order: u64,
    /// Latency from sending a message until a consumer receives it.
    pub deliver: LatencySummary,
    /// Average CPU cores used by the load generator.
    pub generator_cores: f64,
    /// Average CPU cores used by all nodes together.
    pub nodes_cores: f64,
    /// Resident memory of all nodes together at the end of the measurement window.
    pub resident_bytes: u64,
}

impl LoadResult {
    /// Returns the number of messages per second that were both accepted and delivered.
    pub fn throughput(&self) -> f64 {
        self.accepted_per_second.min(self.delivered_per_second)
    }

    /// Returns `true` if the recipients got messages about as fast as the cluster accepted them.
    pub fn recipients_kept_up(&self) -> bool {
        self.delivered_per_second >= self.accepted_per_second * MIN_DELIVERED_RATIO
    }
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
