//! Runs the load, failover and memory benchmarks on one cluster.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{Duration, Instant};

use crate::{
    cluster::{Cluster, ConsumableCluster, NODES, Publisher},
    failover,
    message::MESSAGE_BYTES,
    resource_usage::{HostInfo, host_cpu_time, measure_fsync, process_tree_usage},
    results::{FailoverResult, FilledMemory, LoadResult, RunResult},
    systems::heliograph::HeliographCluster,
    wait::wait_until,
    workload::{self, LoadMode, LoadPlan},
};

/// Number of mailboxes in the load tests that use more than one.
const MAILBOXES: u32 = 100;
/// Number of messages in flight while filling mailboxes.
const FILL_CONCURRENCY: usize = 32;
/// Number of fsyncs used to measure disk latency.
const FSYNC_SAMPLES: u32 = 1_000;

/// The benchmarks to run on a cluster.
#[derive(Clone, Copy, Debug)]
pub struct RunPlan {
    /// Whether to run the load tests.
    pub loads: bool,
    /// Number of failover tests, each of which kills one node.
    pub kills: u32,
    /// Number of mailboxes to fill with one message each.
    pub fill_mailboxes: u32,
    /// Unmeasured warm-up time of each load test.
    pub warm_up: Duration,
    /// Measured duration of each load test.
    pub duration: Duration,
}

impl RunPlan {
    /// Returns the load tests to run. Single-mailbox tests come first, so that idle mailboxes
    /// cannot affect them.
    fn load_plans(&self) -> Vec<LoadPlan> {
        if !self.loads {
            return Vec::new();
        }
        let loads = [
            (1, LoadMode::ClosedLoop(1)),
            (1, LoadMode::ClosedLoop(16)),
            (1, LoadMode::ClosedLoop(1_024)),
            (MAILBOXES, LoadMode::ClosedLoop(128)),
            (MAILBOXES, LoadMode::OpenLoop(500)),
        ];
        let plan = |(mailboxes, mode)| LoadPlan {
            mode,
            mailboxes,
            warm_up: self.warm_up,
            duration: self.duration,
        };
        loads.into_iter().map(plan).collect()
    }
}

/// A cluster that can run a load test, driven by this program or by Heliograph's load generator.
pub trait LoadTarget: Cluster {
    /// Runs one load test and returns its result.
    async fn run_load(&mut self, plan: LoadPlan) -> Result<LoadResult>;
}

/// Wraps a third-party cluster, for which this program generates the load and consumes the
/// messages.
pub struct ThirdParty<C>(pub C);

/// Runs all benchmarks in `run_plan` on a newly started cluster.
///
/// # Errors
/// Returns an error if any step fails, except for a failover test. A failed failover test aborts
/// the run and returns the results so far.
pub async fn run_benchmark<C: LoadTarget>(
    system: &str,
    mut cluster: C,
    run_plan: RunPlan,
    data_dir: &Path,
) -> Result<RunResult> {
    let version = cluster.version().await?;
    let directory = data_dir.to_owned();
    let sync =
        tokio::task::spawn_blocking(move || measure_fsync(&directory, FSYNC_SAMPLES)).await??;
    let initial_bytes = resident_bytes(&cluster)?;
    let mut loads = Vec::new();
    for plan in run_plan.load_plans() {
        let name = plan.name();
        let before = BackgroundCpu::now()?;
        let mut load = cluster.run_load(plan).await.with_context(|| format!("{system}, {name}"))?;
        let background_cores = before.cores_since()?;
        load.others_cores = Some(background_cores);
        eprintln!(
            "{system}, {name}: {:.0}/s, end to end p50 {:.2} ms, p99 {:.2} ms; unrelated \
             processes used {:.2} cores",
            load.throughput(),
            load.deliver.p50_ms,
            load.deliver.p99_ms,
            background_cores,
        );
        loads.push(load);
    }
    let loaded_bytes = if loads.is_empty() { None } else { Some(resident_bytes(&cluster)?) };
    let mut failovers: Vec<FailoverResult> = Vec::new();
    let mut abort_reason = None;
    if run_plan.kills > 0 {
        cluster.create_mailboxes(MAILBOXES).await?;
        // Keep the earlier measurements even if the cluster does not recover.
        if let Err(error) = failover::run(&mut cluster, run_plan.kills, &mut failovers).await {
            let reason = format!("kill {} of {}: {error:#}", failovers.len() + 1, run_plan.kills);
            eprintln!("{system}: run aborted: {reason}");
            abort_reason = Some(reason);
        }
        eprintln!("{system}, kill -9: {failovers:?}");
    }
    let mut filled = None;
    if run_plan.fill_mailboxes > 0 && abort_reason.is_none() {
        cluster.create_mailboxes(run_plan.fill_mailboxes).await?;
        fill_mailboxes(&cluster, run_plan.fill_mailboxes)
            .await
            .context("failed to fill the mailboxes")?;
        filled = Some(FilledMemory {
            mailboxes: run_plan.fill_mailboxes,
            bytes: resident_bytes(&cluster)?,
        });
        eprintln!("{system}: {filled:?}");
    }
    let system = system.to_owned();
    let machine = HostInfo::detect();
    Ok(RunResult {
        system,
        version,
        machine,
        sync,
        initial_bytes,
        loaded_bytes,
        filled,
        loads,
        kills: failovers,
        abort_reason,
    })
}

/// A sample of the CPU time used by processes that are unrelated to the benchmark.
struct BackgroundCpu {
    sampled_at: Instant,
    used: Duration,
}

impl BackgroundCpu {
    fn now() -> Result<Self> {
        // The servers and the load generator are descendants of this process.
        let own_cpu = process_tree_usage(std::process::id())?.cpu;
        Ok(Self { sampled_at: Instant::now(), used: host_cpu_time()?.saturating_sub(own_cpu) })
    }

    /// Returns the average CPU cores used by unrelated processes since this sample.
    fn cores_since(&self) -> Result<f64> {
        let now = Self::now()?;
        let elapsed = (now.sampled_at - self.sampled_at).as_secs_f64();
        Ok(now.used.saturating_sub(self.used).as_secs_f64() / elapsed)
    }
}

fn resident_bytes<C: Cluster>(cluster: &C) -> Result<Vec<u64>> {
    let pids = cluster.pids();
    ensure!(pids.len() == NODES, "not all nodes are running");
    pids.into_iter().map(|pid| Ok(process_tree_usage(pid)?.resident_bytes)).collect()
}

/// Sends one message to each mailbox in `0..mailboxes` and leaves it unread.
async fn fill_mailboxes<C: Cluster>(cluster: &C, mailboxes: u32) -> Result<()> {
    let publisher = &cluster.connect_publisher(0).await?;
    let send = async |mailbox| {
        let message = Bytes::from_static(&[0; MESSAGE_BYTES]);
        wait_until("a mailbox to accept a message", async || {
            publisher.send(mailbox, message.clone()).await?.await
        })
        .await
    };
    stream::iter(0..mailboxes).map(send).buffer_unordered(FILL_CONCURRENCY).try_collect().await
}

impl LoadTarget for HeliographCluster {
    async fn run_load(&mut self, plan: LoadPlan) -> Result<LoadResult> {
        // Heliograph's load generator registers its own mailboxes.
        self.run_generator(plan).await
    }
}

impl<C: ConsumableCluster> LoadTarget for ThirdParty<C> {
    async fn run_load(&mut self, plan: LoadPlan) -> Result<LoadResult> {
        self.0.create_mailboxes(plan.mailboxes).await?;
        workload::run(&self.0, plan).await
    }
}

impl<C: ConsumableCluster> Cluster for ThirdParty<C> {
    type Publisher = C::Publisher;

    async fn version(&self) -> Result<String> {
        self.0.version().await
    }

    fn pids(&self) -> Vec<u32> {
        self.0.pids()
    }

    async fn create_mailboxes(&mut self, mailboxes: u32) -> Result<()> {
        self.0.create_mailboxes(mailboxes).await
    }

    async fn connect_publisher(&self, node: usize) -> Result<C::Publisher> {
        self.0.connect_publisher(node).await
    }

    async fn leader_counts(&self, via_node: usize) -> Result<[u32; NODES]> {
        self.0.leader_counts(via_node).await
    }

    fn kill(&mut self, node: usize) -> Result<()> {
        self.0.kill(node)
    }

    async fn restart(&mut self, node: usize) -> Result<()> {
        self.0.restart(node).await
    }
}
