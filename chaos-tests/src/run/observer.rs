//! Looks at nodes while they run, and at their logs afterwards.

use std::{fs, net::SocketAddr, path::Path, time::Duration};

use anyhow::{Context as _, Result};
use tokio::{
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval},
};
use tokio_util::sync::CancellationToken;

use super::profile::ExpectedError;
use crate::{
    checker::resources::{ResourceUsage, UsageLimits},
    cluster::{LocalCluster, StatusSummary},
    history::{Operation, Phase, Recorder, SamplePoint},
};

/// The process number of whoever looks.
const OBSERVER_PROCESS: u32 = 0;
/// Between two looks at a node: less than a cut-off leader's licence and the checker's grace.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long nodes have to give back what they took under faults: what has changed goes from memory
/// to the disk within 30 s, and the allocator gives memory back within 10 s more.
const RESOURCE_RELEASE_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest line of a log that is kept.
const MAX_LINE_BYTES: usize = 500;

/// Whoever looks at all nodes' admin ports.
#[derive(Debug)]
pub(super) struct Observer {
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

impl Observer {
    /// Begins; `started` is when the history began.
    pub(super) fn spawn(admins: &[SocketAddr], recorder: &Recorder, started: Instant) -> Self {
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        for admin in admins.iter().copied() {
            let (stop, recorder) = (stop.clone(), recorder.clone());
            tasks.spawn(async move {
                let polling = poll_node(admin, recorder, started);
                let _stopped: Option<()> = stop.run_until_cancelled(polling).await;
            });
        }
        Self { stop, tasks }
    }

    /// Ends.
    pub(super) async fn stop(mut self) {
        self.stop.cancel();
        while self.tasks.join_next().await.is_some() {}
    }
}

async fn poll_node(admin: SocketAddr, recorder: Recorder, started: Instant) {
    let mut tick = interval(POLL_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        let requested_at = started.elapsed();
        // Who is dead or stopped says nothing.
        let Ok(status) = StatusSummary::fetch(admin).await else { continue };
        let groups = status.led_groups();
        let leadership = Operation::Leadership { node: status.reported_by, requested_at, groups };
        recorder.record(OBSERVER_PROCESS, Phase::Ok, leadership);
        let (node, is_healthy) = (status.reported_by, status.health == "healthy");
        let health = Operation::Health { node, requested_at, is_healthy, voters: status.voters };
        recorder.record(OBSERVER_PROCESS, Phase::Ok, health);
    }
}

/// Takes down what each running node uses before the first fault. Answers how much each may use in
/// the end, `memory_more` as in [`UsageLimits::from_baseline`].
pub(super) fn record_initial_resources(
    cluster: &mut LocalCluster,
    recorder: &Recorder,
    memory_slack: u64,
) -> Option<UsageLimits> {
    let nodes = sample_resources(cluster);
    record_resources(&nodes, SamplePoint::Baseline, recorder);
    UsageLimits::from_baseline(
        &nodes.iter().map(|(_, usage)| *usage).collect::<Vec<_>>(),
        memory_slack,
    )
}

/// Takes down what each running node uses in the end: once all have given back what they took, or
/// after [`RESOURCE_RELEASE_TIMEOUT`].
pub(super) async fn record_final_resources(
    cluster: &mut LocalCluster,
    recorder: &Recorder,
    limits: Option<UsageLimits>,
) {
    let deadline = Instant::now() + RESOURCE_RELEASE_TIMEOUT;
    let mut tick = interval(POLL_INTERVAL);
    loop {
        tick.tick().await;
        let nodes = sample_resources(cluster);
        let is_released =
            limits.is_none_or(|limits| nodes.iter().all(|(_, usage)| limits.allows(*usage)));
        if is_released || Instant::now() >= deadline {
            return record_resources(&nodes, SamplePoint::Final, recorder);
        }
    }
}

/// What each running node uses; who does not run uses nothing.
fn sample_resources(cluster: &mut LocalCluster) -> Vec<(u16, ResourceUsage)> {
    let mut nodes = Vec::new();
    for node in cluster.ids() {
        let Ok(usage) = cluster.usage(node) else { continue };
        let (memory, open_fds) = (usage.anonymous_bytes, usage.open_fds);
        nodes.push((node, ResourceUsage { memory, open_fds, threads: usage.threads }));
    }
    nodes
}

fn record_resources(
    nodes: &[(u16, ResourceUsage)],
    sample_point: SamplePoint,
    recorder: &Recorder,
) {
    for &(node, ResourceUsage { memory, open_fds, threads }) in nodes {
        let resources =
            Operation::Resources { node, sample_point, anonymous_bytes: memory, open_fds, threads };
        recorder.record(OBSERVER_PROCESS, Phase::Ok, resources);
    }
}

/// Takes down what each replica holds on its disk. The nodes are stopped for it.
pub(super) async fn record_replicas(cluster: &mut LocalCluster, recorder: &Recorder) -> Result<()> {
    for (node, replica) in cluster.read_replicas().await? {
        let replica = Operation::Replica {
            node,
            group: replica.group,
            applied_index: replica.applied_index,
            digest: replica.digest,
            blobs: replica.blobs,
            missing_blobs: replica.missing_blobs,
        };
        recorder.record(OBSERVER_PROCESS, Phase::Ok, replica);
    }
    Ok(())
}

/// Reads a node's log, and takes down what somebody must look at.
pub(super) fn scan_log(
    node: u16,
    path: &Path,
    expected: &[ExpectedError],
    recorder: &Recorder,
) -> Result<()> {
    let bytes = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let text = String::from_utf8_lossy(&bytes);
    let mut lines = 0;
    for line in text.lines() {
        lines += 1;
        if is_error_or_panic(line) {
            let matched = expected.iter().find(|expected| line.contains(&expected.contains));
            let expected = matched.map(|expected| expected.because.clone());
            // Most faults can cost a node its quorum. The liveness check decides
            // whether the cluster was unavailable when it should not have been.
            let is_quorum_alarm = line.contains("kind=quorum-lost");
            let expected = expected.or(is_quorum_alarm.then(|| "nodes were taken down".to_owned()));
            let line = line.chars().take(MAX_LINE_BYTES).collect();
            recorder.record(
                OBSERVER_PROCESS,
                Phase::Ok,
                Operation::ErrorLogged { node, line, expected },
            );
        }
    }
    recorder.record(OBSERVER_PROCESS, Phase::Ok, Operation::LogScanned { node, lines });
    Ok(())
}

/// Whether a line is one of level `error`, or of a panic.
fn is_error_or_panic(line: &str) -> bool {
    // Time, level, module: as the nodes write text.
    let is_error = line.split_whitespace().nth(1) == Some("ERROR");
    is_error || line.starts_with("thread '") && line.contains("panicked at")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_and_panic_lines_are_detected() {
        let line = |level| format!("2026-11-21T17:00:00.123456Z {level} heliograph: an ERROR");
        assert!(
            is_error_or_panic(&line("ERROR"))
                && !is_error_or_panic(&line(" WARN"))
                && !is_error_or_panic(&line(" INFO"))
        );
        assert!(is_error_or_panic("thread 'main' (7) panicked at x.rs:1:1:"));
        assert!(!is_error_or_panic(""));
    }

    #[test]
    fn log_scan_counts_all_lines_and_marks_expected_errors() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        fs::write(&path, "t INFO m: a\nt ERROR m: disk is full\nt ERROR m: other\n").unwrap();
        let recorder = Recorder::new(Instant::now());
        let because = "disks were filled".to_owned();
        let expected = [ExpectedError { contains: "full".to_owned(), because }];
        scan_log(3, &path, &expected, &recorder).unwrap();
        let check = crate::checker::logs::check(&recorder.history());
        assert_eq!((check.checked_count, check.anomaly_count, check.repeat_count), (3, 1, 1));
    }
}
