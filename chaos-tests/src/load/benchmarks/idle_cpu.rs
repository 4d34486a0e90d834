//! A cluster that nobody uses: what processor time it takes.

use std::time::Duration;

use anyhow::Result;
use serde::Serialize;
use tokio::time::sleep;

use crate::load::{
    leadership::LeadershipChanges, process_stats::ProcessStats, target::TargetCluster,
};

/// How long a fresh cluster is left alone before it is measured: what its start has left to do.
const SETTLE_DELAY: Duration = Duration::from_secs(10);

/// What an idle cluster takes.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct IdleCpuReport {
    /// Shards, where the cluster was made for this.
    pub shards: Option<u16>,
    /// How long was measured.
    pub seconds: f64,
    /// Processor time of a node, in per cent of a core, on average.
    pub percent_a_node: f64,
    /// The same of the node that took most.
    pub percent_most: f64,
    /// Who led meanwhile.
    pub leadership: LeadershipChanges,
    /// The nodes.
    pub nodes: Vec<ProcessStats>,
}

/// Measures.
///
/// # Errors
/// When a node has ended or does not answer.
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
        percent_a_node: nodes.iter().map(percent).sum::<f64>() / nodes.len().max(1) as f64,
        percent_most: nodes.iter().map(percent).fold(0.0, f64::max),
        leadership,
        nodes,
    })
}
