//! Measures a cluster during the measurement window of a run.

use std::time::Duration;

use anyhow::Result;
use tokio::time::{Instant, sleep_until};

use super::{
    cost::{MessageCost, MetricsSnapshot},
    generator::counters::Counters,
    leadership::LeadershipChanges,
    process_stats::ProcessStats,
    target::TargetCluster,
};

/// The interval between progress lines during a long run.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// The resource usage and Raft leadership changes during the measured period of a benchmark, which
/// excludes the warm-up.
#[derive(Debug)]
pub(super) struct WindowStats {
    pub(super) generator: ProcessStats,
    pub(super) nodes: Vec<ProcessStats>,
    pub(super) leadership: LeadershipChanges,
    pub(super) cost: MessageCost,
}

/// Waits until the measured period of a benchmark has ended, and returns the resource usage during
/// that period. Prints progress periodically.
pub(super) async fn measure_window(
    target: &TargetCluster,
    counters: &Counters,
) -> Result<WindowStats> {
    sleep_until(counters.started + counters.measure_from).await;
    let before = target.leadership_snapshot().await?;
    let metrics = MetricsSnapshot::capture(target.endpoints()).await?;
    let baseline = target.usage_snapshot()?;
    let end = counters.started + counters.measure_until;
    let mut next_report = Instant::now() + PROGRESS_INTERVAL;
    while next_report < end {
        sleep_until(next_report).await;
        eprintln!("{}", counters.progress_line());
        next_report += PROGRESS_INTERVAL;
    }
    sleep_until(end).await;
    let (generator, nodes) = target.stats_since(&baseline)?;
    let cost = metrics.cost_until(&MetricsSnapshot::capture(target.endpoints()).await?);
    let leadership = before.changes_until(&target.leadership_snapshot().await?);
    Ok(WindowStats { generator, nodes, leadership, cost })
}
