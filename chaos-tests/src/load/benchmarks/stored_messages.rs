//! Measures the effect of a backlog of stored messages on memory use and on the throughput of other
//! mailboxes.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::{
    closed_loop,
    fsync::{self, FsyncReport},
};
use crate::load::{
    prefill::Prefill,
    process_stats::ProcessStats,
    report::{LoadReport, median},
    target::TargetCluster,
};

/// The number of syncs in each disk latency measurement.
const FSYNC_SAMPLES: u32 = 1_000;

/// The parameters of the benchmark that measures the cost of storing many undelivered messages.
#[derive(Clone, Copy, Debug)]
pub struct Params {
    /// The number of stored messages in the small backlog, which the large backlog is compared
    /// with.
    pub baseline: u64,
    /// The number of messages in the large backlog.
    pub messages: u64,
    /// The number of mailboxes over which the benchmark spreads its backlog of undelivered
    /// messages.
    pub mailboxes: u32,
    /// The time to wait after storing the messages and before measuring memory. It should exceed 30
    /// s, the interval at which nodes write their state to disk.
    pub settle_delay: Duration,
    /// The number of load runs per backlog size. 0 skips the throughput measurement.
    pub runs: u32,
    /// The traffic with which throughput is measured. It goes to different mailboxes from those
    /// that hold the stored messages.
    pub load: closed_loop::Params,
}

/// The memory use and throughput measured with one number of stored messages.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct StageReport {
    /// The number of stored messages.
    pub messages: u64,
    /// The time in seconds that the benchmark needed to fill the mailboxes up to this number of
    /// stored messages.
    pub fill_seconds: f64,
    /// The resource usage of each node immediately after the backlog of messages was sent.
    pub filled: Vec<ProcessStats>,
    /// The resource usage of each node after it had time (`settle_delay`) to write the backlog to
    /// disk.
    pub settled: Vec<ProcessStats>,
    /// The time in seconds that the benchmark waited for the nodes to become idle before measuring
    /// throughput. This wait is in addition to `settle_delay`.
    pub idle_wait_seconds: f64,
    /// The highest resident memory of any node, in MiB. It is measured after the nodes had time
    /// (`settle_delay`) to write the stored messages to disk.
    pub max_resident_mib: f64,
    /// The disk's sync latency before the load runs.
    pub disk: FsyncReport,
    /// The median throughput of the load runs, in messages per second.
    pub accepted_per_second: Option<f64>,
    /// The report of each load run.
    pub loads: Vec<LoadReport>,
}

/// The results of the stored messages benchmark.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct StoredMessagesReport {
    /// The number of mailboxes that hold the backlog.
    pub mailboxes: u32,
    /// The message size, in bytes.
    pub content_bytes: usize,
    /// The throughput with the large backlog of stored messages divided by the throughput with the
    /// small backlog.
    pub ratio: Option<f64>,
    /// The measurements with the small backlog of stored messages, followed by those with the large
    /// backlog.
    pub stages: [StageReport; 2],
}

/// Stores a small backlog of messages and measures the cluster. Then grows the backlog to its large
/// size and measures again.
///
/// # Errors
/// Returns an error if messages are rejected or a load run fails.
pub async fn run(target: &TargetCluster, params: Params) -> Result<StoredMessagesReport> {
    ensure!(
        params.baseline <= params.messages,
        "the baseline must not exceed the total number of messages"
    );
    let mut prefill = Prefill::unread(params.mailboxes, params.load.traffic.content_bytes);
    let before = run_stage(target, params, &mut prefill, params.baseline).await?;
    let after = run_stage(target, params, &mut prefill, params.messages).await?;
    Ok(StoredMessagesReport {
        mailboxes: params.mailboxes,
        content_bytes: params.load.traffic.content_bytes,
        ratio: ratio(after.accepted_per_second, before.accepted_per_second),
        stages: [before, after],
    })
}

fn ratio(rate: Option<f64>, baseline: Option<f64>) -> Option<f64> {
    Some(rate? / baseline?)
}

async fn run_stage(
    target: &TargetCluster,
    params: Params,
    prefill: &mut Prefill,
    messages: u64,
) -> Result<StageReport> {
    eprintln!("storing {messages} messages in up to {} mailboxes", params.mailboxes);
    let started = Instant::now();
    prefill.fill(target.endpoints(), messages).await?;
    let fill_seconds = started.elapsed().as_secs_f64();
    let filled = target.current_stats()?;
    sleep(params.settle_delay).await;
    let settled = target.current_stats()?;
    // Wait until the nodes have finished their background work. The benchmark should measure the
    // cost of keeping stored messages, not the cost of writing them.
    let idle_wait = match params.runs {
        0 => Duration::ZERO,
        _ => target.wait_until_idle().await?,
    };
    let disk = fsync::run(FSYNC_SAMPLES).await?;
    let mut loads = Vec::new();
    for run in 1..=params.runs {
        eprintln!("{messages} messages stored: run {run} of {}", params.runs);
        loads.push(closed_loop::run(target, params.load).await?);
    }
    let max_resident = settled.iter().map(|node| node.resident_bytes).max().unwrap_or(0);
    let rates = loads.iter().map(|load| load.accepted_per_second);
    Ok(StageReport {
        messages,
        fill_seconds,
        filled,
        settled,
        idle_wait_seconds: idle_wait.as_secs_f64(),
        max_resident_mib: max_resident as f64 / f64::from(1 << 20),
        disk,
        accepted_per_second: (!loads.is_empty()).then(|| median(rates)),
        loads,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_is_none_without_load_runs() {
        assert_eq!(ratio(Some(4.0), Some(8.0)), Some(0.5));
        assert_eq!(ratio(None, Some(8.0)), None);
    }
}
