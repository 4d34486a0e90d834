//! Measures the CPU usage of an idle cluster.

use std::time::Duration;

use anyhow::Result;
use serde::Serialize;
use tokio::time::sleep;

use crate::load::{
    leadership::LeadershipChanges, process_stats::ProcessStats, target::TargetCluster,
};

/// The time that a new cluster gets to finish its startup work before it is measured.
const SETTLE_DELAY: Duration = Duration::from_secs(10);

/// The results of the idle CPU benchmark.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct IdleCpuReport {
    /// The number of shards, if the benchmark started the cluster.
    pub shards: Option<u16>,
    /// The duration of the measurement, in seconds.
    pub seconds: f64,
    /// Average CPU usage per node, as a percentage of one core.
    pub mean_cpu_percent: f64,
    /// The CPU usage of the busiest node, as a percentage of one core.
    pub max_cpu_percent: f64,
    /// Leadership changes during the measurement.
    pub leadership: LeadershipChanges,
    /// The resource usage of each node.
    pub nodes: Vec<ProcessStats>,
}

/// Measures the cluster's CPU usage for `duration` without sending traffic.
///
/// # Errors
/// Returns an error if a node has exited or does not respond.
pub async fn run(
    target: &TargetCluster,
    shards: Option<u16>,
    duration: Duration,
) -> Result<IdleCpuReport> {
    sleep(SETTLE_DELAY).await;
    let before = target.leadership_snapshot().await?;
    let baseline = target.usage_snapshot()?;
    sleep(duration).await;
    let (_, nodes) = target.stats_since(&baseline)?;
    let leadership = before.changes_until(&target.leadership_snapshot().await?);
    let percent = |node: &ProcessStats| node.cores * 100.0;
    Ok(IdleCpuReport {
        shards,
        seconds: duration.as_secs_f64(),
        mean_cpu_percent: nodes.iter().map(percent).sum::<f64>() / nodes.len().max(1) as f64,
        max_cpu_percent: nodes.iter().map(percent).fold(0.0, f64::max),
        leadership,
        nodes,
    })
}
