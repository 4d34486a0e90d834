//! Kills a node, and then connects many devices with a backlog to the remaining nodes at once.
//!
//! The devices use WebSocket over TLS. Other clients, called bystanders, stay connected to the
//! remaining nodes and send at a fixed rate. Their latency shows how much the storm affects clients
//! that are not part of it.

use std::{collections::BTreeMap, sync::atomic::Ordering, time::Duration};

use anyhow::{Context as _, Result, ensure};
use clap::value_parser;
use serde::Serialize;
use tokio::{runtime, task::spawn_blocking, time::sleep};

use super::open_loop::{self, OpenLoop};
use crate::{
    cluster::ClientProtocol,
    fd_limit,
    load::{
        cost::{MessageCost, MetricsSnapshot},
        generator::{
            drain,
            fleet::wait_until_all_empty,
            prefill::Prefill,
            traffic::{ClientTransport, TrafficConfig},
        },
        histogram::LatencySummary,
        progress::PhaseReport,
        target::{ClusterSpec, TargetCluster},
    },
    wire::ClientEndpoint,
};

/// The size of every message in bytes, as in the other benchmarks.
const CONTENT_BYTES: usize = 256;
/// The bystanders' traffic. Its 24 mailboxes cover most shards. The duration is only an upper
/// limit, because the benchmark stops the bystanders.
const BYSTANDER_TRAFFIC: TrafficConfig = TrafficConfig {
    transport: ClientTransport::Ws,
    mailboxes: 24,
    content_bytes: CONTENT_BYTES,
    warm_up: Duration::ZERO,
    duration: Duration::from_secs(3_600),
};

/// The parameters of the reconnect storm benchmark.
#[derive(Clone, Copy, Debug, Serialize, clap::Args)]
pub struct Params {
    /// Number of devices that reconnect. Each needs a file descriptor
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u32).range(1..=1_000_000))]
    pub devices: u32,
    /// Number of messages that wait for each device
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u32).range(1..=10_000))]
    pub backlog: u32,
    /// Total send rate of the other clients, in messages per second
    #[arg(long, default_value_t = 500, value_parser = value_parser!(u32).range(1..))]
    pub rate: u32,
    /// Time for which the other clients' latency is measured before the kill, in seconds
    #[arg(long, default_value_t = 5)]
    pub steady_seconds: u64,
}

/// The bystanders' results during one period.
#[derive(Clone, Debug, Serialize)]
pub struct BystanderReport {
    /// The time from a message's scheduled send time until the relay accepted it.
    pub accept: LatencySummary,
    /// The time from a message's scheduled send time until its delivery.
    pub deliver: LatencySummary,
    /// The number of rejected messages, by error code.
    pub rejected: BTreeMap<String, u64>,
}

/// The results of the reconnect storm benchmark.
#[derive(Clone, Debug, Serialize)]
pub struct StormReport {
    /// The parameters of the run.
    #[serde(flatten)]
    pub params: Params,
    /// The time from the kill until a device was connected and authenticated.
    pub connected: LatencySummary,
    /// The time from the kill until all devices had their backlog, and their failed connections.
    pub drain: PhaseReport,
    /// The bystanders' results before the kill.
    pub before: BystanderReport,
    /// The bystanders' results from the kill until all devices had their backlog.
    pub during: BystanderReport,
    /// The highest resident memory of any remaining node, in MiB.
    pub peak_resident_mib: u64,
    /// The work of the remaining nodes after the kill, per message that a device or a bystander
    /// received. It includes one final poll per device, which checks that the mailbox is empty.
    pub per_message: MessageCost,
}

/// Runs the reconnect storm benchmark on a new cluster.
///
/// # Errors
/// Returns an error if a bystander is disconnected or an accepted message is never delivered.
pub async fn run(spec: &ClusterSpec, params: Params) -> Result<StormReport> {
    ensure!(spec.nodes >= 3, "the cluster needs at least 3 nodes to survive the loss of one");
    fd_limit::check_capacity(params.devices)?;
    let mut target =
        TargetCluster::start(&ClusterSpec { client: ClientProtocol::Tls, ..*spec }).await?;
    let messages = u64::from(params.devices) * u64::from(params.backlog);
    let prefill = Prefill { messages, mailboxes: params.devices, content_bytes: CONTENT_BYTES };
    let mut remaining = target.endpoints().to_vec();
    let victim = remaining.pop().context("the cluster has no nodes")?;
    eprintln!("registering {} devices", params.devices);
    let devices = prefill.register(target.endpoints(), 0).await?;
    // Each device first polls the node that will be killed. The first use of an API key is a write,
    // which a device that reconnects does not need.
    wait_until_all_empty(devices.iter().map(|device| (device.clone(), victim.clone())).collect())
        .await?;
    prefill.fill(target.endpoints(), 0).await?;
    let endpoints = ClientEndpoint::per_client(&remaining, params.devices);
    let recipients: Vec<_> = devices.into_iter().zip(endpoints).collect();

    let traffic = open_loop::Params { rate: params.rate, traffic: BYSTANDER_TRAFFIC };
    let bystanders = OpenLoop::start(&remaining, traffic).await?;
    sleep(Duration::from_secs(params.steady_seconds)).await;
    let before = finish_bystanders(bystanders).await?;

    let metrics = MetricsSnapshot::capture(&remaining).await?;
    let bystanders = OpenLoop::start(&remaining, traffic).await?;
    eprintln!("killing node {} and connecting {} devices", spec.nodes, params.devices);
    target.kill_last_node().await?;
    // The devices get their own thread. Otherwise, the bystanders would wait for the devices' side
    // of the TLS handshakes, and that wait would count as latency of the cluster.
    let storm = drain::run(prefill, recipients.clone(), params.devices);
    let run_storm = || runtime::Builder::new_current_thread().enable_all().build()?.block_on(storm);
    let drained = spawn_blocking(run_storm).await??;
    let during = finish_bystanders(bystanders).await?;
    eprintln!("checking that all mailboxes are empty");
    wait_until_all_empty(recipients).await?;
    let received = (messages + during.deliver.count) as f64;
    Ok(StormReport {
        params,
        connected: drained.connected,
        drain: drained.report,
        before,
        during,
        peak_resident_mib: target.peak_resident_mib()?,
        per_message: metrics.cost_of(received, &MetricsSnapshot::capture(&remaining).await?),
    })
}

async fn finish_bystanders(bystanders: OpenLoop) -> Result<BystanderReport> {
    let counters = bystanders.counters();
    bystanders.finish().await?;
    // A duplicate could hide a lost message, because `finish` only compares counts.
    let out_of_order = counters.out_of_order.load(Ordering::Relaxed);
    ensure!(out_of_order == 0, "{out_of_order} messages were duplicated or delivered out of order");
    Ok(BystanderReport {
        accept: counters.accept_latency.summary(),
        deliver: counters.deliver_latency.summary(),
        rejected: counters.rejections(),
    })
}
