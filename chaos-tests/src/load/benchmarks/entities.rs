//! A benchmark that compares user accounts with mailbox messages. It measures write latency,
//! throughput, memory use and startup time for both.
//!
//! Accounts serve as an example of entities, the replicated records that hold all application data
//! other than mailboxes. To update an account, the benchmark allocates a Meshtastic packet id in
//! it.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde::Serialize;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{closed_loop, cold_start};
use crate::{
    cluster::{ClusterOptions, LocalCluster},
    histogram::{LatencyHistogram, LatencySummary},
    load::{
        prefill::Prefill,
        report::median,
        target::{ClusterSpec, SETTLE_DELAY, TargetCluster},
        traffic::{ClientTransport, DEFAULT_SENDERS, TrafficConfig},
        web_users::{JwtIssuer, allocate_packet_id},
    },
    wire::{ClientEndpoint, RestClient},
};

/// The number of user accounts that the benchmark updates in turn. Many are needed, because each
/// account is limited to 10 requests per second.
const ACCOUNTS: u32 = 20_000;
/// The number of concurrent connections that the benchmark uses to fill the cluster with user
/// accounts.
const PREFILL_CONNECTIONS: u64 = 128;
/// The size of a stored message in bytes, chosen to be about the size of an account.
const CONTENT_BYTES: usize = 64;
/// The number of mailboxes that hold the stored messages.
const MAILBOXES: u32 = 10_000;

/// The parameters of the benchmark that compares entities (here, user accounts) with messages.
#[derive(Clone, Copy, Debug)]
pub struct Params {
    /// The number of concurrent updates, each to a different user account. The benchmark also runs
    /// with one update at a time.
    pub concurrency: u32,
    /// The time for which the load runs before measurement starts.
    pub warm_up: Duration,
    /// The measured duration of each load run.
    pub duration: Duration,
    /// The number of user accounts to store before measuring memory use and startup time. The same
    /// number of messages is stored for comparison. A value of 0 skips these measurements.
    pub stored_count: u64,
    /// The number of times that the benchmark restarts a node and measures its startup time. This
    /// is done with stored messages, and again with stored user accounts.
    pub starts: u32,
}

/// The results of the benchmark that compares entities (here, user accounts) with messages.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct EntitiesReport {
    /// The throughput of account updates compared with the throughput of messages, measured with
    /// one request at a time and with many concurrent requests.
    pub loads: Vec<ThroughputComparison>,
    /// The memory use and startup time, measured once with stored messages and once with stored
    /// user accounts.
    pub storage: Vec<StorageFootprint>,
}

/// A comparison of message sends and entity updates over REST, at one level of concurrency.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ThroughputComparison {
    /// The number of requests in flight.
    pub in_flight: u32,
    /// Messages accepted per second.
    pub messages_per_second: f64,
    /// Entity updates completed per second.
    pub updates_per_second: f64,
    /// The latency until a message was accepted.
    pub message: LatencySummary,
    /// The latency of an entity update.
    pub update: LatencySummary,
    /// The median latency of updating an account divided by the median latency of sending a
    /// message.
    pub latency_ratio: f64,
    /// The update rate divided by the message rate.
    pub rate_ratio: f64,
}

/// Whether the benchmark filled the cluster with messages or with user accounts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum DataKind {
    /// Undelivered messages in mailboxes.
    Messages,
    /// Web users' accounts, each stored as one entity (a replicated application record).
    Entities,
}

/// The memory use and startup time of a cluster that is filled with either messages or user
/// accounts.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct StorageFootprint {
    /// Whether the benchmark filled the cluster with messages or with user accounts.
    pub kind: DataKind,
    /// The number of stored messages or user accounts.
    pub count: u64,
    /// The time taken to store the messages or user accounts, in seconds.
    pub fill_seconds: f64,
    /// The highest resident memory of any node before the cluster was filled with data, in MiB.
    pub max_baseline_mib: f64,
    /// The highest resident memory of any node after the cluster was filled with data and had time
    /// to write it to disk, in MiB.
    pub max_resident_mib: f64,
    /// The median time for a gracefully stopped node to become ready again, in seconds.
    pub start_seconds: f64,
}

/// Runs the entities benchmark on new clusters.
///
/// # Errors
/// Returns an error if a request is rejected or a node fails to start.
pub async fn run(spec: &ClusterSpec, params: Params) -> Result<EntitiesReport> {
    ensure!(
        params.stored_count == 0 || params.starts > 0,
        "measuring the storage footprint requires at least one start"
    );
    let issuer = Arc::new(JwtIssuer::new()?);
    let options = issuer.cluster_options(spec);
    let target = TargetCluster::start_with_options(options.clone()).await?;
    let mut loads = Vec::new();
    for in_flight in [1, params.concurrency] {
        loads.push(compare_throughput(&target, &issuer, in_flight, params).await?);
    }
    drop(target);
    let mut footprints = Vec::new();
    if params.stored_count > 0 {
        for kind in [DataKind::Messages, DataKind::Entities] {
            footprints.push(measure_footprint(options.clone(), &issuer, kind, params).await?);
        }
    }
    Ok(EntitiesReport { loads, storage: footprints })
}

async fn compare_throughput(
    target: &TargetCluster,
    issuer: &JwtIssuer,
    in_flight: u32,
    params: Params,
) -> Result<ThroughputComparison> {
    eprintln!("{in_flight} in flight: measuring messages, then entity updates");
    let Params { warm_up, duration, .. } = params;
    let traffic = TrafficConfig {
        transport: ClientTransport::Rest,
        mailboxes: 100,
        content_bytes: 256,
        warm_up,
        duration,
    };
    let closed_params = closed_loop::Params { in_flight, senders: DEFAULT_SENDERS, traffic };
    let messages = closed_loop::run(target, closed_params).await?;
    let update_latency =
        measure_changes(target.endpoints(), issuer, in_flight, (warm_up, duration)).await?;
    let updates_per_second = update_latency.count as f64 / duration.as_secs_f64();
    Ok(ThroughputComparison {
        in_flight,
        messages_per_second: messages.accepted_per_second,
        updates_per_second,
        message: messages.accept,
        update: update_latency,
        latency_ratio: update_latency.p50_ms / messages.accept.p50_ms,
        rate_ratio: updates_per_second / messages.accepted_per_second,
    })
}

/// Continuously updates user accounts, with `in_flight` concurrent requests that each go to a
/// different account. Returns the latency of the updates.
async fn measure_changes(
    endpoints: &[ClientEndpoint],
    issuer: &JwtIssuer,
    in_flight: u32,
    (warm_up, duration): (Duration, Duration),
) -> Result<LatencySummary> {
    let histogram = Arc::new(LatencyHistogram::default());
    let measure_from = Instant::now() + warm_up;
    let mut tasks = JoinSet::new();
    for (number, endpoint) in (0..in_flight).zip(endpoints.iter().cycle()) {
        let accounts = (number..ACCOUNTS).step_by(in_flight as usize);
        let tokens: Vec<_> = accounts.map(|account| issuer.token(account.into())).collect();
        let window = (measure_from, measure_from + duration);
        tasks.spawn(run_change_loop(
            endpoint.rest_client(None),
            tokens,
            window,
            Arc::clone(&histogram),
        ));
    }
    while let Some(result) = tasks.join_next().await {
        result.context("an entity update task failed")??;
    }
    Ok(histogram.summary())
}

async fn run_change_loop(
    mut rest: RestClient,
    tokens: Vec<String>,
    (measure_from, measure_until): (Instant, Instant),
    histogram: Arc<LatencyHistogram>,
) -> Result<()> {
    for token in tokens.iter().cycle() {
        let started = Instant::now();
        if started >= measure_until {
            break;
        }
        allocate_packet_id(&mut rest, token).await?;
        if (measure_from..measure_until).contains(&Instant::now()) {
            histogram.record(started.elapsed());
        }
    }
    Ok(())
}

/// Fills a new cluster with one kind of data, then measures its memory use and startup time.
async fn measure_footprint(
    options: ClusterOptions,
    issuer: &Arc<JwtIssuer>,
    kind: DataKind,
    params: Params,
) -> Result<StorageFootprint> {
    eprintln!("storing {} {kind:?}", params.stored_count);
    let mut cluster = LocalCluster::start(options).await?;
    let baseline_mib = max_resident_mib(&cluster)?;
    let started = Instant::now();
    match kind {
        DataKind::Messages => {
            let mut prefill = Prefill::unread(MAILBOXES, CONTENT_BYTES);
            prefill.fill(&cluster.endpoints(), params.stored_count).await?;
        }
        DataKind::Entities => {
            create_entities(&cluster.endpoints(), issuer, params.stored_count).await?
        }
    }
    let fill_seconds = started.elapsed().as_secs_f64();
    cluster.wait_caught_up().await?;
    sleep(SETTLE_DELAY).await;
    let settled_mib = max_resident_mib(&cluster)?;
    let mut starts = Vec::new();
    for _ in 0..params.starts {
        starts.push(
            cold_start::measure_restart(&mut cluster, cold_start::RestartMode::Stop)
                .await?
                .as_secs_f64(),
        );
        cluster.wait_caught_up().await?;
    }
    cluster.stop().await?;
    let (count, start_seconds) = (params.stored_count, median(starts));
    Ok(StorageFootprint {
        kind,
        count,
        fill_seconds,
        max_baseline_mib: baseline_mib,
        max_resident_mib: settled_mib,
        start_seconds,
    })
}

fn max_resident_mib(cluster: &LocalCluster) -> Result<f64> {
    let nodes = cluster.ids().into_iter().map(|id| Ok(cluster.usage(id)?.resident_bytes));
    let max_bytes = nodes.collect::<Result<Vec<_>>>()?.into_iter().max().unwrap_or(0);
    Ok(max_bytes as f64 / f64::from(1 << 20))
}

/// Creates `count` account entities.
async fn create_entities(
    endpoints: &[ClientEndpoint],
    issuer: &Arc<JwtIssuer>,
    count: u64,
) -> Result<()> {
    let mut tasks = JoinSet::new();
    for (first, endpoint) in (0..PREFILL_CONNECTIONS).zip(endpoints.iter().cycle()) {
        let (mut rest, issuer) = (endpoint.rest_client(None), Arc::clone(issuer));
        tasks.spawn(async move {
            for account in (first..count).step_by(PREFILL_CONNECTIONS as usize) {
                allocate_packet_id(&mut rest, &issuer.token(account)).await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(result) = tasks.join_next().await {
        result.context("an entity creation task failed")??;
    }
    Ok(())
}
