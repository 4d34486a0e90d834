//! Entities beside messages: one change in flight and many, and what those that are kept weigh. An entity is the account
//! of a web user, and a change gives out a number there.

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
    load::{
        generator::{
            prefill::Prefill,
            traffic::{ClientTransport, TrafficConfig},
            web_users::{JwtIssuer, allocate_packet_id},
        },
        histogram::{LatencyHistogram, LatencySummary},
        report::median,
        target::{ClusterSpec, SETTLE_DELAY, TargetCluster},
    },
    wire::{ClientEndpoint, RestClient},
};

/// Accounts that are changed in turn: one may ask ten times a second.
const ACCOUNTS: u32 = 20_000;
/// Connections that make entities which are to be kept.
const PREFILL_CONNECTIONS: u64 = 128;
/// What of a message waits, in bytes: about what an account has.
const CONTENT_BYTES: usize = 64;
/// Mailboxes that messages wait in.
const MAILBOXES: u32 = 10_000;

/// What to measure.
#[derive(Clone, Copy, Debug)]
pub struct Params {
    /// Changes of different entities at once, beside one alone.
    pub concurrency: u32,
    /// Not measured.
    pub warm_up: Duration,
    /// Measured, of each load.
    pub duration: Duration,
    /// How many entities are kept, and as many messages; none leaves that out.
    pub stored_count: u64,
    /// Starts of a node with each.
    pub starts: u32,
}

/// What came of it.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct EntitiesReport {
    /// With one in flight, and with many.
    pub loads: Vec<ThroughputComparison>,
    /// Messages that wait, and entities.
    pub kept: Vec<StorageFootprint>,
}

/// So many in flight, over REST.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ThroughputComparison {
    /// How many.
    pub in_flight: u32,
    /// Messages accepted a second.
    pub messages_per_second: f64,
    /// Changes answered a second.
    pub changes_per_second: f64,
    /// Until a message was accepted.
    pub message: LatencySummary,
    /// Until a change was answered.
    pub change: LatencySummary,
    /// The median of changes against that of messages.
    pub times_as_long: f64,
    /// The rate of changes against that of messages.
    pub rate_ratio: f64,
}

/// What is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum DataKind {
    /// Messages that wait.
    Messages,
    /// Entities.
    Entities,
}

/// What it weighs.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct StorageFootprint {
    /// What.
    pub what: DataKind,
    /// How many.
    pub count: u64,
    /// How long it took to make them.
    pub fill_seconds: f64,
    /// Resident memory of a fresh node, in MiB: the one that had most.
    pub fresh_mib_most: f64,
    /// The same with all of them, once the nodes had settled.
    pub resident_mib_most: f64,
    /// Seconds until a node that had stopped was ready again: the median.
    pub start_seconds: f64,
}

/// Measures all of it, on clusters of its own.
///
/// # Errors
/// When something is not accepted, or a node does not start.
pub async fn run(spec: &ClusterSpec, params: Params) -> Result<EntitiesReport> {
    ensure!(
        params.stored_count == 0 || params.starts > 0,
        "what is kept is measured by a start at least"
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
    Ok(EntitiesReport { loads, kept: footprints })
}

async fn compare_throughput(
    target: &TargetCluster,
    issuer: &JwtIssuer,
    in_flight: u32,
    params: Params,
) -> Result<ThroughputComparison> {
    eprintln!("{in_flight} in flight: messages, then changes");
    let Params { warm_up, duration, .. } = params;
    let traffic = TrafficConfig {
        transport: ClientTransport::Rest,
        mailboxes: 100,
        content_bytes: 256,
        warm_up,
        duration,
    };
    let closed_params =
        closed_loop::Params { in_flight, senders: closed_loop::DEFAULT_SENDERS, traffic };
    let messages = closed_loop::run(target, closed_params).await?;
    let change_latency =
        measure_changes(target.endpoints(), issuer, in_flight, (warm_up, duration)).await?;
    let changes_per_second = change_latency.count as f64 / duration.as_secs_f64();
    Ok(ThroughputComparison {
        in_flight,
        messages_per_second: messages.accepted_per_second,
        changes_per_second,
        message: messages.accept,
        change: change_latency,
        times_as_long: change_latency.p50_ms / messages.accept.p50_ms,
        rate_ratio: changes_per_second / messages.accepted_per_second,
    })
}

/// Keeps so many changes in flight, each of another entity.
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
        result.context("whoever changes entities failed")??;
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

/// Fills a fresh cluster, and starts one of its nodes again and again.
async fn measure_footprint(
    options: ClusterOptions,
    issuer: &Arc<JwtIssuer>,
    kind: DataKind,
    params: Params,
) -> Result<StorageFootprint> {
    eprintln!("{} {kind:?} are to be kept", params.stored_count);
    let mut cluster = LocalCluster::start(options).await?;
    let baseline_mib = max_resident_mib(&cluster)?;
    let started = Instant::now();
    match kind {
        DataKind::Messages => {
            let (messages, content_bytes) = (params.stored_count, CONTENT_BYTES);
            let prefill = Prefill { messages, mailboxes: MAILBOXES, content_bytes };
            prefill.run(&cluster.endpoints(), 0).await?;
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
        what: kind,
        count,
        fill_seconds,
        fresh_mib_most: baseline_mib,
        resident_mib_most: settled_mib,
        start_seconds,
    })
}

fn max_resident_mib(cluster: &LocalCluster) -> Result<f64> {
    let nodes = cluster.ids().into_iter().map(|id| Ok(cluster.usage(id)?.resident_bytes));
    let max_bytes = nodes.collect::<Result<Vec<_>>>()?.into_iter().max().unwrap_or(0);
    Ok(max_bytes as f64 / f64::from(1 << 20))
}

/// Makes so many entities.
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
        result.context("whoever makes entities failed")??;
    }
    Ok(())
}
