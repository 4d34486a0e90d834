//! Messages that wait: what memory they take, and whether others are slower for them.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::{
    closed_loop,
    fsync::{self, FsyncReport},
};
use crate::load::{
    generator::prefill::Prefill,
    process_stats::ProcessStats,
    report::{LoadReport, median},
    target::TargetCluster,
};

/// Syncs in each measurement of the disk.
const FSYNC_SAMPLES: u32 = 1_000;

/// What to measure.
#[derive(Clone, Copy, Debug)]
pub struct Params {
    /// Messages that wait at first, for comparison.
    pub baseline: u64,
    /// Messages that wait in the end.
    pub messages: u64,
    /// Mailboxes they wait in.
    pub mailboxes: u32,
    /// How long nothing happens before memory is read: longer than the 30 s after which what has
    /// changed goes from memory to the disk.
    pub settle_delay: Duration,
    /// Loads with each of both; none leaves rates out.
    pub runs: u32,
    /// The load, to other mailboxes.
    pub load: closed_loop::Params,
}

/// So many messages wait.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct StageReport {
    /// How many.
    pub messages: u64,
    /// How long it took to send what was added.
    pub fill_seconds: f64,
    /// The nodes right after that.
    pub filled: Vec<ProcessStats>,
    /// The nodes when they had settled.
    pub settled: Vec<ProcessStats>,
    /// How long they then still worked before the loads, in seconds.
    pub rest_seconds: f64,
    /// Resident memory of a node then, in MiB: the one that has most.
    pub resident_mib_most: f64,
    /// The disk, before the loads.
    pub disk: FsyncReport,
    /// Messages accepted a second: the median of the loads.
    pub accepted_per_second: Option<f64>,
    /// The loads.
    pub loads: Vec<LoadReport>,
}

/// What came of it.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct StoredMessagesReport {
    /// Mailboxes that messages waited in.
    pub mailboxes: u32,
    /// Content of each message.
    pub content_bytes: usize,
    /// The rate with all messages waiting against that with the baseline.
    pub ratio: Option<f64>,
    /// With the baseline, and with all.
    pub stages: [StageReport; 2],
}

/// Fills, waits, measures; and again.
///
/// # Errors
/// When something is not accepted, or a load fails.
pub async fn run(target: &TargetCluster, params: Params) -> Result<StoredMessagesReport> {
    ensure!(params.baseline <= params.messages, "the baseline is more than all messages");
    let before = run_stage(target, params, 0, params.baseline).await?;
    let after = run_stage(target, params, params.baseline, params.messages).await?;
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
    from: u64,
    messages: u64,
) -> Result<StageReport> {
    eprintln!("{messages} messages are to wait in up to {} mailboxes", params.mailboxes);
    let started = Instant::now();
    let content_bytes = params.load.traffic.content_bytes;
    let prefill = Prefill { messages, mailboxes: params.mailboxes, content_bytes };
    if from < messages {
        prefill.run(target.endpoints(), from).await?;
    }
    let fill_seconds = started.elapsed().as_secs_f64();
    let filled = target.current_stats()?;
    sleep(params.settle_delay).await;
    let settled = target.current_stats()?;
    // What is measured is messages that are stored, not the storing of them.
    let idle_wait = match params.runs {
        0 => Duration::ZERO,
        _ => target.wait_until_idle().await?,
    };
    let disk = fsync::run(FSYNC_SAMPLES).await?;
    let mut loads = Vec::new();
    for run in 1..=params.runs {
        eprintln!("{messages} wait: load {run} of {}", params.runs);
        loads.push(closed_loop::run(target, params.load).await?);
    }
    let max_resident = settled.iter().map(|node| node.resident_bytes).max().unwrap_or(0);
    let rates = loads.iter().map(|load| load.accepted_per_second);
    Ok(StageReport {
        messages,
        fill_seconds,
        filled,
        settled,
        rest_seconds: idle_wait.as_secs_f64(),
        resident_mib_most: max_resident as f64 / f64::from(1 << 20),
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
