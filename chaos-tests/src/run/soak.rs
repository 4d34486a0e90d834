//! The parts of a soak test that happen between its rounds.
//!
//! All rounds use the same cluster, but each has new clients and its own history. The history is
//! checked and dropped after the round, so this program's memory does not grow with the run.
//!
//! Most lifetimes are days or months, and cannot be configured. Each rest therefore moves the
//! nodes' clocks past all of them, and then back. A test hook makes the shard time follow.

use std::{path::Path, time::Duration};

use anyhow::{Result, ensure};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::{profile::Profile, sampler::Sampler};
use crate::{
    checker::{self, Verdict, availability::latency::accept_latency},
    cluster::LocalCluster,
    faults::FaultyClock,
    history::{NEMESIS_PROCESS, Operation, Phase},
    recorder::Recorder,
    text::format_duration,
    workload::{Workload, WorkloadConfig},
};

/// The duration of the traffic that measures latency, which is enough for a stable median.
const PROBE_DURATION: Duration = Duration::from_secs(10);
/// A node updates its number of tasks at this interval. An older value predates its shards.
const GAUGE_INTERVAL: Duration = Duration::from_secs(5);
/// The CPU time that an idle node may use during [`GAUGE_INTERVAL`], which is 20% of a core. An
/// idle node uses about 2%, and five nodes with a busy loop on two cores use 40% each.
const MAX_IDLE_CPU: Duration = Duration::from_secs(1);
/// The number of rounds whose history is saved because they did not pass. Each takes tens of MiB.
const MAX_SAVED_HISTORIES: u32 = 5;
/// The size of each clock jump during a rest, in seconds. It exceeds the longest lifetime of a row,
/// which is the 400 days of a radio's reserved number.
const JUMP_SECS: i64 = 500 * 24 * 60 * 60;
/// The number of clock jumps in each rest. An expiry can start a new lifetime, as when a message
/// expires and its sender gets a receipt. The longest such chain has three lifetimes.
const JUMPS: i64 = 3;
/// The time for the cluster to delete the rows that have expired in one jump.
const DELETION_TIME: Duration = Duration::from_secs(15);

/// A running soak test.
pub(super) struct Soak<'a> {
    profile: &'a Profile,
    recorder: Recorder,
    sampler: Sampler,
    saved_histories: u32,
}

impl<'a> Soak<'a> {
    /// Measures the starting values of a cluster that has had no traffic.
    pub(super) async fn start(
        profile: &'a Profile,
        cluster: &LocalCluster,
        recorder: &Recorder,
    ) -> Result<Self> {
        ensure!(
            cluster.clock(1).is_ok(),
            "a soak test moves the nodes' clocks, so install libfaketime"
        );
        let (sampler, recorder) = (Sampler::spawn(cluster, recorder), recorder.clone());
        check_idle(cluster).await?;
        sampler.record_rest(0).await;
        let soak = Self { profile, recorder, sampler, saved_histories: 0 };
        soak.probe_latency(cluster).await?;
        Ok(soak)
    }

    /// Lets the data of `round` expire, and measures the nodes.
    pub(super) async fn rest(
        &self,
        round: u32,
        cluster: &LocalCluster,
        stop: &CancellationToken,
    ) -> Result<()> {
        if stop.is_cancelled() {
            return Ok(());
        }
        for jump in 1..=JUMPS {
            set_clocks(cluster, jump * JUMP_SECS).await?;
            sleep(DELETION_TIME).await;
        }
        // The clients and the certificates of the next round need the real date.
        set_clocks(cluster, 0).await?;
        cluster.run_cluster_command(&["clock", "reset"]).await?;
        let rest = self.profile.soak.map(|soak| soak.rest).unwrap_or_default();
        if stop.run_until_cancelled(sleep(rest)).await.is_some() {
            self.sampler.record_rest(round).await;
        }
        Ok(())
    }

    /// Records the median latency of the profile's senders alone.
    pub(super) async fn probe_latency(&self, cluster: &LocalCluster) -> Result<()> {
        let config = self.profile.workload_config();
        let config = WorkloadConfig { streams: 0, registrations: 0, parked_blobs: 0, ..config };
        // The probe has no recipients, so its messages must stay out of the round's history.
        let probe = Recorder::new(Instant::now());
        let mut workload = Workload::start(&cluster.client_addresses(), config, &probe).await?;
        sleep(PROBE_DURATION).await;
        workload.stop_sending().await?;
        let latency = accept_latency(&probe.take_history(), Duration::ZERO);
        ensure!(latency.count > 0, "the latency probe sent no message");
        let operation = Operation::LatencyProbe { median: latency.p50 };
        self.recorder.record(NEMESIS_PROCESS, Phase::Ok, operation);
        Ok(())
    }

    /// Checks and drops the history of a round that is not the last, and describes the round's
    /// outcome, such as `failed (fairness)`. Adds its results to `total`, and saves its history in
    /// `run_dir` if it did not pass.
    pub(super) fn close_round(
        &mut self,
        round: u32,
        run_dir: &Path,
        total: &mut Verdict,
    ) -> Result<String> {
        let history = self.recorder.start_round(checker::soak::spans_rounds);
        let verdict = checker::check_round(&history, &self.profile.expectation());
        let must_save = !verdict.passed() && self.saved_histories < MAX_SAVED_HISTORIES;
        let unpassed = verdict.checks.iter().filter(|check| !check.passed());
        let outcome = match unpassed.map(|check| check.name).collect::<Vec<_>>().join(", ") {
            names if names.is_empty() => verdict.outcome().to_string(),
            names => format!("{} ({names})", verdict.outcome()),
        };
        total.merge(verdict);
        if must_save {
            self.saved_histories += 1;
            history.save(&run_dir.join(format!("history-{round}.jsonl")))?;
        }
        Ok(outcome)
    }
}

/// Waits for [`GAUGE_INTERVAL`], and fails if a node is busy without traffic. The latency limits
/// are relative to the starting values, so such a node would make them meaningless.
async fn check_idle(cluster: &LocalCluster) -> Result<()> {
    let cpu_time = |node| cluster.usage(node).map(|usage| usage.cpu);
    let before: Vec<_> = cluster.ids().into_iter().map(cpu_time).collect::<Result<_>>()?;
    sleep(GAUGE_INTERVAL).await;
    for (node, before) in cluster.ids().into_iter().zip(before) {
        let used = cpu_time(node)?.saturating_sub(before);
        ensure!(
            used <= MAX_IDLE_CPU,
            "node {node} used {} of CPU time in {} without traffic. Use the `dist` build, and look \
             for a busy thread with `top -H`.",
            format_duration(used),
            format_duration(GAUGE_INTERVAL)
        );
    }
    Ok(())
}

/// Offsets the clocks of all nodes, and waits until the nodes have read them.
async fn set_clocks(cluster: &LocalCluster, offset_secs: i64) -> Result<()> {
    for node in cluster.ids() {
        cluster.clock(node)?.set_offset(offset_secs)?;
    }
    sleep(FaultyClock::RELOAD_DELAY).await;
    Ok(())
}
