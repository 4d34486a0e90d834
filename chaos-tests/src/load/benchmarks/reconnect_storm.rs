//! Kills a node, and then connects many devices with a backlog to the remaining nodes at once.
//!
//! The devices use WebSocket over TLS. Other clients, called bystanders, stay connected to the
//! remaining nodes and send at a fixed rate. Their latency shows how much the storm affects clients
//! that are not part of it.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, Result, ensure};
use clap::value_parser;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::Serialize;
use tokio::{runtime, task::spawn_blocking, time::sleep};

use super::open_loop;
use crate::{
    cluster::ClientProtocol,
    fd_limit,
    histogram::LatencySummary,
    load::{
        cost::{MessageCost, MetricsSnapshot},
        prefill::Prefill,
        progress::PhaseReport,
        target::{ClusterSpec, TargetCluster},
        traffic::{self, ClientTransport, REQUEST_TIMEOUT, SETUP_CONCURRENCY, TrafficConfig},
    },
    wire::{ClientEndpoint, Device},
    workload::Driver,
};

/// The size of every message in bytes, as in the other benchmarks.
const CONTENT_BYTES: usize = 256;
/// The bystanders' traffic. Its 24 mailboxes cover most shards. The times are unused,
/// because the benchmark stops the bystanders itself.
const BYSTANDER_TRAFFIC: TrafficConfig = TrafficConfig {
    transport: ClientTransport::Ws,
    mailboxes: 24,
    content_bytes: CONTENT_BYTES,
    warm_up: Duration::ZERO,
    duration: Duration::ZERO,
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
    let mut prefill = Prefill::new(params.devices, CONTENT_BYTES);
    let mut remaining = target.endpoints().to_vec();
    let victim = remaining.pop().context("the cluster has no nodes")?;
    eprintln!("registering {} devices", params.devices);
    prefill.register(target.endpoints(), messages).await?;
    use_api_keys(&prefill.owners, &victim).await?;
    prefill.fill(target.endpoints(), messages).await?;
    let endpoints = ClientEndpoint::per_client(&remaining, params.devices);

    let profile = open_loop::Params { rate: params.rate, traffic: BYSTANDER_TRAFFIC }.to_profile();
    let bystanders = profile.start(&remaining).await?;
    sleep(Duration::from_secs(params.steady_seconds)).await;
    let before = finish_bystanders(bystanders).await?;

    let metrics = MetricsSnapshot::capture(&remaining).await?;
    let bystanders = profile.start(&remaining).await?;
    eprintln!("killing node {} and connecting {} devices", spec.nodes, params.devices);
    target.kill_last_node().await?;
    // The devices get their own runtime. Otherwise, the bystanders would wait for the devices' side
    // of the TLS handshakes, and that wait would count as latency of the cluster.
    let main = runtime::Handle::current();
    let storm = spawn_blocking(move || {
        runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
            let drained = prefill.drain(&endpoints, params.devices).await?;
            let during = main.spawn(finish_bystanders(bystanders)).await??;
            eprintln!("checking that all mailboxes are empty");
            prefill.finish().await?;
            anyhow::Ok((drained, during))
        })
    });
    let ((drain, connected), during) = storm.await??;
    let received = (messages + during.deliver.count) as f64;
    Ok(StormReport {
        params,
        connected,
        drain,
        before,
        during,
        peak_resident_mib: target.peak_resident_mib()?,
        per_message: metrics.cost_of(received, &MetricsSnapshot::capture(&remaining).await?),
    })
}

/// Polls each device's mailbox once. The first use of an API key is a write, which a device that
/// reconnects does not need.
async fn use_api_keys(devices: &[Device], node: &ClientEndpoint) -> Result<()> {
    let polls = stream::iter(0..devices.len()).map(|index| async move {
        let Device { id, api_key } = &devices[index];
        let path = format!("/api/v1/messages/receive/{id}");
        node.rest_client(Some(api_key)).get_raw(&path, REQUEST_TIMEOUT).await?.success().map(drop)
    });
    Ok(polls.buffer_unordered(SETUP_CONCURRENCY).try_collect().await?)
}

async fn finish_bystanders(mut bystanders: Driver) -> Result<BystanderReport> {
    traffic::finish(&mut bystanders).await?;
    let (accept, deliver, rejected) =
        bystanders.recorder().observe(|seen, _| seen.timeline.window_results());
    Ok(BystanderReport { accept, deliver, rejected })
}
