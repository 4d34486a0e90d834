//! Measures the time, disk reads and network traffic that a node needs to recover from each kind of
//! fault.
//!
//! The test prints its measurements as a table. It fails if data loss goes undetected. It also
//! fails if a node that was down briefly copies all data from the leader again, instead of catching
//! up from the Raft log. The test takes over a minute, so it runs only with `-- --ignored`.
//!
//! The test has its own `main`, because the network partition case needs a separate network
//! namespace. That case is skipped if the system does not allow namespaces.

mod support;

use std::{fs, io::ErrorKind, os::unix::fs::FileExt as _, process::ExitCode, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use heliograph_chaos_tests::{
    checker::{Anomaly, Expectation},
    cluster::{ClusterOptions, LocalCluster},
    faults::UnsyncedWrites,
    history::Fault,
    namespace,
    scenario::Scenario,
    wire::{Device, RestClient, register},
    workload::WorkloadConfig,
};
use hyper::StatusCode;
use serde_json::json;
use support::read_metric;
use tokio::time::Instant;

/// The node that fails and recovers.
const NODE: u16 = 3;
const TIMEOUT: Duration = Duration::from_secs(60);
const EXPECTATION: Expectation = Expectation::three_nodes(TIMEOUT, TIMEOUT);
/// Minimal background traffic, so that it is not mistaken for recovery traffic.
const WORKLOAD: WorkloadConfig = WorkloadConfig {
    mailboxes: 1,
    senders: 1,
    send_interval: Duration::from_secs(1),
    ..WorkloadConfig::light()
};

/// Name of the metric that counts corrupt replicas. A node discards each such replica and copies it
/// again from the leader.
const CORRUPT_REPLICAS_METRIC: &str = "heliograph_cluster_corrupt_replicas_total";

const MIB: u64 = 1 << 20;
/// Length of each message's Base64 content in bytes.
const CONTENT_BYTES: u64 = 16 << 10;
/// Number of messages stored before the first fault.
const STORED_MESSAGES: u64 = 24 * MIB / CONTENT_BYTES;
/// Number of messages sent while the node is down.
const MISSED_MESSAGES: u64 = 4 * MIB / CONTENT_BYTES;
/// Number of mailboxes, which are spread over all shards.
const MAILBOXES: usize = 64;
const CONCURRENCY: usize = 16;

/// Production-like storage settings, but with log segments so small that a run fills several.
const SETTINGS: [(&str, &str); 4] = [
    ("HELIOGRAPH_TEST_HOOKS__LOG_SEGMENT_SIZE", "8MiB"),
    ("HELIOGRAPH_TEST_HOOKS__CHECKPOINT_AGE", "2s"),
    ("HELIOGRAPH_TEST_HOOKS__SNAPSHOT_AGE", "1h"),
    ("HELIOGRAPH_TEST_HOOKS__SNAPSHOT_LOG_SIZE", "256MiB"),
];

/// A node's disk reads and network input since its process started.
#[derive(Clone, Copy, Debug, Default)]
struct IoStats {
    /// Bytes read from files.
    read_bytes: u64,
    /// Bytes received on the node-to-node streams that carry the Raft log.
    log_bytes: u64,
    /// Bytes received on the bulk connection, which carries snapshots.
    bulk_bytes: u64,
    /// Number of snapshots that the node has installed.
    snapshots_installed: u64,
}

impl IoStats {
    async fn collect(cluster: &LocalCluster) -> Result<Self> {
        const RECEIVED_BYTES_METRIC: &str = "heliograph_transport_received_bytes_total";
        const SNAPSHOTS_INSTALLED_METRIC: &str = "heliograph_storage_snapshots_installed_total";
        let io = fs::read_to_string(format!("/proc/{}/io", cluster.node(NODE)?.pid))?;
        let read_bytes = io
            .lines()
            .find_map(|line| line.strip_prefix("rchar: "))
            .context("/proc/PID/io has no rchar field")?;
        let total_bytes = read_metric(cluster, NODE, RECEIVED_BYTES_METRIC, "").await? as u64;
        let bulk_bytes = read_metric(cluster, NODE, RECEIVED_BYTES_METRIC, "bulk").await? as u64;
        let snapshots_installed =
            read_metric(cluster, NODE, SNAPSHOTS_INSTALLED_METRIC, "").await? as u64;
        Ok(Self {
            read_bytes: read_bytes.parse()?,
            log_bytes: total_bytes - bulk_bytes,
            bulk_bytes,
            snapshots_installed,
        })
    }

    fn since(self, before: Self) -> Self {
        Self {
            read_bytes: self.read_bytes - before.read_bytes,
            log_bytes: self.log_bytes - before.log_bytes,
            bulk_bytes: self.bulk_bytes - before.bulk_bytes,
            snapshots_installed: self.snapshots_installed - before.snapshots_installed,
        }
    }
}

/// Sends messages to mailboxes that are never read.
struct MailboxFiller {
    devices: Vec<Device>,
    batch: u64,
}

impl MailboxFiller {
    async fn start(cluster: &LocalCluster) -> Result<Self> {
        let mut devices = Vec::new();
        let mut rest = RestClient::new(cluster.client_addresses()[0], None);
        for i in 0..CONCURRENCY {
            devices.push(register(&mut rest, &format!("filler-{i}"), TIMEOUT).await?);
        }
        // Register the recipients, because unregistered ids have a small mailbox quota.
        for i in 0..MAILBOXES {
            register(&mut rest, &format!("box-{i}"), TIMEOUT).await?;
        }
        Ok(Self { devices, batch: 0 })
    }

    /// Sends `messages` messages to fill the mailboxes. Uses only the two nodes that the test never
    /// stops.
    async fn fill(&mut self, cluster: &LocalCluster, messages: u64) -> Result<()> {
        self.batch += 1;
        let content = "A".repeat(CONTENT_BYTES as usize);
        let addresses = cluster.client_addresses();
        let sends = self.devices.iter().enumerate().map(|(index, device)| {
            let (content, batch) = (&content, self.batch);
            let mut rest = device.rest_client(addresses[index % 2]);
            async move {
                for i in (index as u64..messages).step_by(CONCURRENCY) {
                    let body = json!({
                        "recipient_id": format!("box-{}", i as usize % MAILBOXES),
                        "message_id": format!("m-{batch}-{i}"), "content": content});
                    let deadline = Instant::now() + TIMEOUT;
                    loop {
                        // A leader change may fail the request. The message id makes a retry safe.
                        let reply = rest.post("/api/v1/messages/send", &body, TIMEOUT).await?;
                        if reply.status == StatusCode::ACCEPTED {
                            break;
                        }
                        ensure!(Instant::now() < deadline, "{reply:?}");
                    }
                }
                Ok(())
            }
        });
        stream::iter(sends).buffer_unordered(CONCURRENCY).try_collect().await
    }
}

/// A test case: the faults to inject into a node, and the action that lets the node recover.
struct Case {
    name: &'static str,
    faults: fn() -> Vec<Fault>,
    recovery: fn() -> Fault,
    /// Whether the node's process is restarted during recovery. A restart resets the node's I/O and
    /// metric counters.
    restarts_process: bool,
    data_loss: DataLoss,
}

/// How much of a node's stored data a fault destroys: none, some or all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DataLoss {
    None,
    /// Some of the node's replicas lose stored data, but the disk is not lost completely.
    Partial,
    Total,
}

fn restart() -> Fault {
    Fault::Restart { nodes: vec![NODE] }
}

const CASES: [Case; 5] = [
    Case {
        name: "`kill -9`",
        faults: || vec![Fault::Kill { nodes: vec![NODE] }],
        recovery: restart,
        restarts_process: true,
        data_loss: DataLoss::None,
    },
    Case {
        name: "clean restart",
        faults: || vec![Fault::Stop { node: NODE }],
        recovery: restart,
        restarts_process: true,
        data_loss: DataLoss::None,
    },
    Case {
        name: "partition",
        faults: || {
            let cuts = vec![(1, NODE), (NODE, 1), (2, NODE), (NODE, 2)];
            vec![Fault::Partition { shape: "single".to_owned(), cuts, clients: Vec::new() }]
        },
        recovery: || Fault::Heal,
        restarts_process: false,
        data_loss: DataLoss::None,
    },
    Case {
        name: "corrupt log",
        faults: || vec![Fault::Stop { node: NODE }],
        recovery: restart,
        restarts_process: true,
        data_loss: DataLoss::Partial,
    },
    Case {
        name: "lost disk, replaced",
        faults: || vec![Fault::LoseDisk { node: NODE }],
        recovery: || Fault::Replace { node: NODE },
        restarts_process: true,
        data_loss: DataLoss::Total,
    },
];

/// The test case in which a node loses power. It runs in a separate cluster, because it needs the
/// disk fault injection library. That library reads data before the data is overwritten, which
/// would increase the disk reads measured in the other cases.
const POWER_LOSS: Case = Case {
    name: "power loss (includes reads by the fault library)",
    faults: || vec![Fault::PowerCut { nodes: vec![NODE], unsynced: UnsyncedWrites::Lost, seed: 1 }],
    recovery: restart,
    restarts_process: true,
    data_loss: DataLoss::None,
};

/// Overwrites a few bytes in the middle of the stopped node's fullest log segment.
///
/// Also deletes the segment's outline file, which lets a starting node skip reading the segment.
/// The node then finds the corruption at startup instead of in a later background scan.
fn corrupt_log(cluster: &LocalCluster) -> Result<()> {
    let mut fullest = None;
    for entry in fs::read_dir(cluster.node(NODE)?.data_dir.join("log"))? {
        let path = entry?.path();
        if path.extension().is_none_or(|extension| extension != "log") {
            continue;
        }
        let content = fs::read(&path)?;
        let used = content.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        fullest = fullest.max(Some((used, path)));
    }
    let (used, path) = fullest.context("the log directory has no segment files")?;
    fs::File::options().write(true).open(&path)?.write_all_at(b"damage", used as u64 / 2)?;
    match fs::remove_file(path.with_extension("outline")) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

async fn measure_recovery(
    scenario: &mut Scenario,
    filler: &mut MailboxFiller,
    case: &Case,
) -> Result<()> {
    for fault in (case.faults)() {
        scenario.inject(fault).await?;
    }
    if case.name == "corrupt log" {
        corrupt_log(&scenario.cluster)?;
    }
    filler.fill(&scenario.cluster, MISSED_MESSAGES).await?;
    let before = match case.restarts_process {
        true => IoStats::default(),
        false => IoStats::collect(&scenario.cluster).await?,
    };
    let started = Instant::now();
    scenario.inject((case.recovery)()).await?;
    let ready = started.elapsed();
    let caught_up = ready + scenario.cluster.wait_caught_up().await?;
    let cost = IoStats::collect(&scenario.cluster).await?.since(before);
    let mib = |bytes: u64| bytes as f64 / MIB as f64;
    println!(
        "| {} | {:.1} s | {:.1} s | {:.1} MiB | {:.1} MiB | {:.1} MiB in {} |",
        case.name,
        ready.as_secs_f64(),
        caught_up.as_secs_f64(),
        mib(cost.read_bytes),
        mib(cost.log_bytes),
        mib(cost.bulk_bytes),
        cost.snapshots_installed
    );
    match case.data_loss {
        DataLoss::None => {
            ensure!(
                cost.snapshots_installed == 0,
                "the node should catch up without a snapshot: {cost:?}"
            )
        }
        DataLoss::Partial => {
            let corrupt_replicas =
                read_metric(&scenario.cluster, NODE, CORRUPT_REPLICAS_METRIC, "").await?;
            ensure!(corrupt_replicas > 0.0, "the node should detect a corrupt replica");
        }
        DataLoss::Total => {
            // Content is sent as Base64 but stored as raw bytes.
            let stored = STORED_MESSAGES * CONTENT_BYTES * 3 / 4;
            ensure!(
                cost.log_bytes + cost.bulk_bytes > stored,
                "the replaced node should receive all stored data again: {cost:?}"
            );
        }
    }
    Ok(())
}

/// Starts a cluster, fills it with messages, and measures recovery for each case in turn.
async fn run_cases(mut options: ClusterOptions, cases: &[Case]) -> Result<()> {
    options.settings = SETTINGS.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
    let mut scenario = Scenario::start(options, WORKLOAD).await?;
    scenario.run_traffic(Duration::ZERO).await?;
    scenario.workload.stop_sending().await?;
    let filled = async {
        let mut filler = MailboxFiller::start(&scenario.cluster).await?;
        filler.fill(&scenario.cluster, STORED_MESSAGES).await?;
        Ok::<_, anyhow::Error>(filler)
    };
    let mut filler = filled.await.inspect_err(|_| scenario.cluster.keep_logs())?;
    for case in cases {
        let recovered = measure_recovery(&mut scenario, &mut filler, case).await.context(case.name);
        recovered.inspect_err(|_| scenario.cluster.keep_logs())?;
    }
    scenario.compare_replicas().await?;
    // This workload sends too few messages for the full check of the delivery history. Check only
    // that no message was lost and no request was rejected.
    let (verdict, report) = scenario.finish(&EXPECTATION).await?;
    let is_rejected =
        verdict.anomalies().any(|anomaly| matches!(anomaly, Anomaly::Rejected { .. }));
    ensure!(report.missing == 0 && !is_rejected, "{verdict}{report:?}");
    Ok(())
}

async fn run_all() -> Result<()> {
    println!(
        "| fault | ready after | caught up after | read from files | log received | snapshots |"
    );
    println!("|---|---|---|---|---|---|");
    run_cases(ClusterOptions::three_nodes("recovery"), &CASES).await?;
    run_cases(ClusterOptions::three_nodes_with_faulty_disks("recovery-power", 1), &[POWER_LOSS])
        .await
}

fn main() -> ExitCode {
    const NAME: &str = "nightly_recovery";
    // Handle the standard test harness arguments: `--list`, `--skip` and filters.
    let args: Vec<String> = std::env::args().skip(1).collect();
    let is_other_filter = |arg: &str| !arg.starts_with('-') && !NAME.contains(arg);
    let is_skipped = args.windows(2).any(|pair| pair[0] == "--skip" && NAME.contains(&pair[1]));
    if is_skipped || args.iter().any(|arg| arg == "--list" || is_other_filter(arg)) {
        return ExitCode::SUCCESS;
    }
    if !args.iter().any(|arg| arg.ends_with("-ignored")) {
        println!("test {NAME} ... ignored, takes over a minute; run by .ci/night");
        return ExitCode::SUCCESS;
    }
    if let Err(reason) = namespace::enter() {
        eprintln!("cannot create a network namespace: {reason:#}");
        return ExitCode::FAILURE;
    }
    let runtime = tokio::runtime::Runtime::new().expect("failed to start the Tokio runtime");
    match runtime.block_on(run_all()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}
