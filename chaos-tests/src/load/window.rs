//! Measures a cluster during the measurement window of a run.

use std::time::Duration;

use anyhow::Result;
use tokio::time::{Instant, sleep_until};

use super::{
    cost::{MessageCost, MetricsSnapshot},
    leadership::LeadershipChanges,
    process_stats::ProcessStats,
    target::TargetCluster,
    traffic::TrafficConfig,
};
use crate::recorder::Recorder;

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

/// Waits for the warm-up and the measured period of a benchmark, and returns the resource usage
/// during that period. Limits the recorder's latencies to the period, and prints the progress.
pub(super) async fn measure_window(
    target: &TargetCluster,
    recorder: &Recorder,
    &TrafficConfig { warm_up, duration, .. }: &TrafficConfig,
) -> Result<WindowStats> {
    recorder.observe(|seen, now| seen.timeline.measure(now + warm_up..now + warm_up + duration));
    let (started, total) = (Instant::now(), warm_up + duration);
    sleep_until(started + warm_up).await;
    let before = target.leadership_snapshot().await?;
    let metrics = MetricsSnapshot::capture(target.endpoints()).await?;
    let baseline = target.usage_snapshot()?;
    let end = started + total;
    let mut next_report = Instant::now() + PROGRESS_INTERVAL;
    while next_report < end {
        sleep_until(next_report).await;
        let (accepted, delivered, failed) = recorder.observe(|seen, _| {
            let timeline = &seen.timeline;
            (timeline.accepted, timeline.delivered, timeline.errors.values().sum::<u64>())
        });
        let [seconds, total] = [started.elapsed(), total].map(|time| time.as_secs());
        eprintln!(
            "{seconds} of {total} s: {accepted} accepted, {delivered} delivered, {failed} rejected"
        );
        next_report += PROGRESS_INTERVAL;
    }
    sleep_until(end).await;
    let (generator, nodes) = target.stats_since(&baseline)?;
    let cost = metrics.cost_until(&MetricsSnapshot::capture(target.endpoints()).await?);
    let leadership = before.changes_until(&target.leadership_snapshot().await?);
    Ok(WindowStats { generator, nodes, leadership, cost })
}
