//! The benchmark suite, which checks all performance targets in one run. It consists of independent
//! groups of benchmarks, called parts. A failure in one part does not affect the others.

use std::time::Duration;

use anyhow::Result;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{
    benchmarks::{
        closed_loop, cold_start, cpu_stalls, failover, fsync, idle_cpu, idle_memory, idle_overhead,
        open_loop, stored_messages,
    },
    host::HostInfo,
    idle_clients::{ClientKind, Distribution},
    report::{LoadReport, median},
    target::{ClusterSpec, SETTLE_DELAY, TargetCluster},
    thresholds::{SuitePart, ThresholdResult, evaluate},
    traffic::{DEFAULT_SENDERS, TrafficConfig},
};
use crate::cluster::ClientProtocol;

/// The number of sent messages that may wait for a response at the same time in throughput
/// benchmarks.
const THROUGHPUT_IN_FLIGHT: u32 = 128;
/// The send rate in latency benchmarks, in messages per second.
const LATENCY_RATE: u32 = 500;
/// The number of senders in the benchmark that sends as many messages as possible to a single
/// mailbox. Several senders are used to spread the messages over several connections.
const HOT_MAILBOX_SENDERS: u32 = 16;
/// The number of syncs in each disk latency measurement.
const FSYNC_SAMPLES: u32 = 2_000;
/// The time for which the benchmark keeps idle connections open. It exceeds the longest ping
/// interval (45 s), so every connection is pinged at least once.
const IDLE_HOLD_TIME: Duration = Duration::from_secs(60);
/// The time for which the suite measures the machine's own scheduling pauses, before it starts the
/// throughput and latency benchmarks.
const STALL_SAMPLE_TIME: Duration = Duration::from_secs(10);
/// The shard counts of the clusters in the idle CPU benchmark.
const IDLE_SHARDS: [u16; 2] = [16, 64];
/// The number of mailboxes, with one message each, in the memory benchmark.
const SINGLE_MESSAGE_MAILBOXES: u32 = 100_000;
/// The number of mailboxes over which the benchmark spreads its backlog of undelivered messages.
const STORED_MAILBOXES: u32 = 10_000;
const BASELINE_MESSAGES: u64 = 1_000;

/// The parameters of the benchmark suite, which checks all performance targets.
#[derive(Clone, Debug)]
pub struct Params {
    /// The cluster to start for each benchmark. Some benchmarks override individual fields.
    pub cluster: ClusterSpec,
    /// The groups of benchmarks to run.
    pub parts: Vec<SuitePart>,
    /// The number of times that each load benchmark is repeated. The median result is reported.
    pub runs: u32,
    /// The traffic settings of each load run.
    pub traffic: TrafficConfig,
    /// The duration of the benchmark run that measures disk writes and CPU time per message. It
    /// should exceed 30 s, the interval at which nodes write their state to disk.
    pub long_run_duration: Duration,
    /// The number of idle client connections in the benchmarks that measure the cost of such
    /// connections.
    pub connections: u32,
    /// The duration of the idle CPU measurement.
    pub idle_duration: Duration,
    /// The parameters of the failover benchmark.
    pub failover: failover::Params,
    /// The parameters of the cold start benchmark.
    pub cold_start: cold_start::Params,
    /// The number of messages in the large backlog.
    pub stored_messages: u64,
}

/// The results of one group of benchmarks in the suite.
#[derive(Clone, Debug, Serialize)]
pub struct PartReport {
    /// The group of benchmarks that was run.
    pub part: SuitePart,
    /// The time that this group of benchmarks took, in seconds.
    pub seconds: f64,
    /// The error message, if this group of benchmarks failed.
    pub error: Option<String>,
    /// The full JSON reports of the benchmarks in this group.
    pub reports: Value,
}

/// The results of the whole suite.
#[derive(Clone, Debug, Serialize)]
pub struct SuiteReport {
    /// The machine that the suite ran on.
    pub machine: HostInfo,
    /// The number of shards in each cluster, unless a benchmark overrides it.
    pub shards: u16,
    /// Each performance target with its measured value.
    pub thresholds: Vec<ThresholdResult>,
    /// The detailed results of each group of benchmarks.
    pub parts: Vec<PartReport>,
}

/// The results of a group of benchmarks: one measured value per performance target, in the order of
/// the targets, and the full reports.
type Measurements = (Vec<f64>, Value);

/// Runs the selected groups of benchmarks and returns their combined report.
pub async fn run(params: &Params) -> SuiteReport {
    let host = HostInfo::detect();
    let (mut thresholds, mut parts) = (Vec::new(), Vec::new());
    for part in params.parts.iter().copied() {
        eprintln!("{part:?}");
        let started = Instant::now();
        let result = match part {
            SuitePart::Load => run_load(params).await,
            SuitePart::Memory => run_memory(params).await,
            SuitePart::Connections => run_connections(params).await,
            SuitePart::Idle => run_idle_cpu(params).await,
            SuitePart::Kill => run_failover(params).await,
            SuitePart::Cold => run_cold_start(params).await,
            SuitePart::Flat => run_scalability(params).await,
        };
        let (values, error, reports) = match result {
            Ok((values, reports)) => (Some(values), None, reports),
            Err(error) => {
                eprintln!("{part:?} failed: {error:#}");
                (None, Some(format!("{error:#}")), Value::Null)
            }
        };
        thresholds.extend(evaluate(part, values.as_deref()));
        let seconds = started.elapsed().as_secs_f64();
        parts.push(PartReport { part, seconds, error, reports });
    }
    SuiteReport { machine: host, shards: params.cluster.shards, thresholds, parts }
}

impl Params {
    fn closed_loop_params(
        &self,
        in_flight: u32,
        senders: u32,
        mailboxes: u32,
    ) -> closed_loop::Params {
        closed_loop::Params {
            in_flight,
            senders,
            traffic: TrafficConfig { mailboxes, ..self.traffic },
        }
    }

    fn default_load(&self) -> closed_loop::Params {
        self.closed_loop_params(THROUGHPUT_IN_FLIGHT, DEFAULT_SENDERS, self.traffic.mailboxes)
    }
}

async fn run_load(params: &Params) -> Result<Measurements> {
    let loads = [
        params.default_load(),
        params.closed_loop_params(THROUGHPUT_IN_FLIGHT, DEFAULT_SENDERS, 10_000),
        params.closed_loop_params(1, DEFAULT_SENDERS, 1),
        params.closed_loop_params(16, DEFAULT_SENDERS, 1),
        params.closed_loop_params(1_024, HOT_MAILBOX_SENDERS, 1),
    ];
    let mut disks = vec![fsync::run(FSYNC_SAMPLES).await?];
    let stalls = cpu_stalls::run(STALL_SAMPLE_TIME).await?;
    let (mut closed_runs, mut open_runs) = (vec![Vec::new(); loads.len()], Vec::new());
    // Alternate between the benchmarks, so that a temporary slowdown of the machine does not affect
    // only one benchmark. Start a new cluster for each run, because an old cluster would still be
    // writing the previous run's data to disk.
    for round in 1..=params.runs {
        for (load, runs) in loads.iter().zip(&mut closed_runs) {
            let (in_flight, mailboxes) = (load.in_flight, load.traffic.mailboxes);
            eprintln!("round {round}: {in_flight} in flight, {mailboxes} mailboxes");
            runs.push(
                closed_loop::run(&TargetCluster::start(&params.cluster).await?, *load).await?,
            );
        }
        eprintln!("round {round}: {LATENCY_RATE} messages/s");
        let open_params = open_loop::Params { rate: LATENCY_RATE, traffic: params.traffic };
        open_runs.push(
            open_loop::run(&TargetCluster::start(&params.cluster).await?, open_params).await?,
        );
        disks.push(fsync::run(FSYNC_SAMPLES).await?);
    }
    let mut long_run = params.default_load();
    long_run.traffic.duration = params.long_run_duration;
    let long_run =
        closed_loop::run(&TargetCluster::start(&params.cluster).await?, long_run).await?;
    let median_of =
        |runs: &[LoadReport], value: fn(&LoadReport) -> f64| median(runs.iter().map(value));
    let mut values: Vec<f64> =
        closed_runs.iter().map(|runs| median_of(runs, |run| run.accepted_per_second)).collect();
    values.extend([
        median_of(&open_runs, |run| run.deliver.p50_ms),
        median_of(&open_runs, |run| run.deliver.p99_ms),
        long_run.nodes_cpu_seconds_per_100k,
        long_run.written_bytes_per_message,
    ]);
    let reports = json!({
        "disk": disks, "stalls": stalls, "closed": closed_runs, "open": open_runs, "long_run": long_run,
    });
    Ok((values, reports))
}

async fn run_memory(params: &Params) -> Result<Measurements> {
    let target = TargetCluster::start(&params.cluster).await?;
    let stored = stored_messages::Params {
        baseline: 0,
        messages: u64::from(SINGLE_MESSAGE_MAILBOXES),
        mailboxes: SINGLE_MESSAGE_MAILBOXES,
        settle_delay: SETTLE_DELAY,
        runs: 0,
        load: params.default_load(),
    };
    let report = stored_messages::run(&target, stored).await?;
    let values = report.stages.iter().map(|stage| stage.max_resident_mib).collect();
    Ok((values, json!(report)))
}

async fn run_connections(params: &Params) -> Result<Measurements> {
    let (mut values, mut reports) = (Vec::new(), Vec::new());
    for (client, client_kind) in [
        (ClientProtocol::Plain, ClientKind::Devices),
        (ClientProtocol::Tls, ClientKind::Devices),
        (ClientProtocol::Plain, ClientKind::Radios),
    ] {
        let spec =
            ClusterSpec { client, radios: client_kind == ClientKind::Radios, ..params.cluster };
        let target = TargetCluster::start(&spec).await?;
        let idle_params = idle_memory::Params {
            connections: params.connections,
            client_kind,
            distribution: Distribution::First,
            hold_time: IDLE_HOLD_TIME,
        };
        let report = idle_memory::run(&target, idle_params).await?;
        values.push(report.bytes_per_connection);
        reports.push(report);
    }
    values[2] /= values[0];
    Ok((values, json!(reports)))
}

async fn run_idle_cpu(params: &Params) -> Result<Measurements> {
    let (mut values, mut reports) = (Vec::new(), Vec::new());
    for shards in IDLE_SHARDS {
        let target = TargetCluster::start(&ClusterSpec { shards, ..params.cluster }).await?;
        let report = idle_cpu::run(&target, Some(shards), params.idle_duration).await?;
        values.push(report.mean_cpu_percent);
        reports.push(report);
    }
    Ok((values, json!(reports)))
}

async fn run_failover(params: &Params) -> Result<Measurements> {
    let report = failover::run(&params.cluster, params.failover).await?;
    let elections = report.steady_leadership.elections as f64;
    Ok((vec![report.recovery_p50_ms, report.recovery_max_ms, elections], json!(report)))
}

async fn run_cold_start(params: &Params) -> Result<Measurements> {
    let report = cold_start::run(&params.cluster, params.cold_start).await?;
    let median_of = |expected| {
        let starts = report.starts.iter().filter(|(mode, _)| *mode == expected);
        median(starts.flat_map(|(_, seconds)| seconds.iter().copied()))
    };
    let values = vec![
        median_of(cold_start::RestartMode::StopUncached),
        median_of(cold_start::RestartMode::KillUncached),
    ];
    Ok((values, json!(report)))
}

async fn run_scalability(params: &Params) -> Result<Measurements> {
    let (runs, load) = (params.runs, params.default_load());
    let target = TargetCluster::start(&params.cluster).await?;
    let connections = params.connections;
    let idle_overhead =
        idle_overhead::run(&target, idle_overhead::Params { connections, runs, load }).await?;
    drop(target);
    let target = TargetCluster::start(&params.cluster).await?;
    let stored = stored_messages::Params {
        baseline: BASELINE_MESSAGES.min(params.stored_messages),
        messages: params.stored_messages,
        mailboxes: STORED_MAILBOXES,
        settle_delay: SETTLE_DELAY,
        runs,
        load,
    };
    let stored = stored_messages::run(&target, stored).await?;
    let loads = stored.stages.iter().flat_map(|stage| &stage.loads).chain(&idle_overhead.loads);
    let elections: u64 = loads.map(|load| load.leadership.elections).sum();
    let values = vec![stored.ratio.unwrap_or(f64::NAN), idle_overhead.ratio, elections as f64];
    Ok((values, json!({"idle_overhead": idle_overhead, "stored": stored})))
}
