//! Measures messages and commits in MLS groups of several sizes.
//!
//! Real MLS clients create each group, which gives the sizes and times in `client`. The `relay`
//! module then sends random bytes of the size of a real message to the same group. The clients'
//! cryptography thus takes no CPU time from the nodes.

mod client;
mod relay;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::value_parser;
use heliograph_group::{Key, generate_phrase};
use serde::Serialize;
use tempfile::TempDir;

use self::relay::Traffic;
pub use self::{client::ClientCost, relay::RelayCost};
use crate::{
    binary::run_directory,
    cluster::ClientProtocol,
    histogram::LatencySummary,
    load::target::{ClusterSpec, TargetCluster},
    workload::{ClientOptions, GroupDevice, random_content},
};

/// The parameters of the groups benchmark.
#[derive(Clone, Debug, clap::Args)]
pub struct Params {
    /// Comma-separated numbers of devices in a group
    #[arg(long, value_delimiter = ',', default_values_t = [2, 32, 256], value_parser = value_parser!(u32).range(2..=256))]
    pub sizes: Vec<u32>,
    /// Size of a message's text in bytes, before encryption
    #[arg(long, default_value_t = 256)]
    pub text_bytes: usize,
    /// Number of messages in flight while throughput is measured
    #[arg(long, default_value_t = 128, value_parser = value_parser!(u32).range(1..=1024))]
    pub in_flight: u32,
    /// Duration in seconds of each of the 3 measurements of a group
    #[arg(long, default_value_t = 8, value_parser = value_parser!(u64).range(1..))]
    pub seconds: u64,
}

/// The results for one group.
#[derive(Clone, Debug, Serialize)]
pub struct GroupReport {
    /// The number of devices in the group.
    pub devices: u32,
    /// The sizes of MLS objects, and the time that a client needs for them.
    pub client: ClientCost,
    /// One message at a time, which all other members read over WebSocket before the next is sent.
    pub online: RelayCost,
    /// The time from a send until a member has read the message, for each online member.
    pub read: LatencySummary,
    /// The time from a send until the last online member has read the message.
    pub read_by_all: LatencySummary,
    /// One message at a time, while the other members are offline.
    pub offline: RelayCost,
    /// Many messages at a time from all members in turn, while no member reads.
    pub concurrent: RelayCost,
}

/// Runs the benchmark on a new cluster, and returns one report for each size.
///
/// # Errors
/// Returns an error if a request fails, or if an online member does not get a message.
pub async fn run(spec: &ClusterSpec, params: Params) -> Result<Vec<GroupReport>> {
    ensure!(
        spec.client == ClientProtocol::Plain,
        "this benchmark does not support TLS. Run it without `--client`."
    );
    let target = TargetCluster::start(spec).await?;
    let nodes: Vec<_> = target.endpoints().iter().map(|endpoint| endpoint.addr).collect();
    let stores = TempDir::with_prefix_in("group-stores-", run_directory()?)?;
    let mut reports = Vec::new();
    for (round, &size) in params.sizes.iter().enumerate() {
        eprintln!("{size} devices: publishing key packages");
        let (mut devices, mut users) = (Vec::new(), Vec::new());
        for number in 0..size {
            let (id, options) = (format!("member-{round}-{number}"), ClientOptions::BENCHMARK);
            let device = GroupDevice::register(&nodes, number, &id, stores.path(), options).await?;
            users.push(device.link(&generate_phrase()).await?);
            devices.push(device);
        }
        let report = measure_group(&target, &devices, &users, &params).await;
        reports.push(report.with_context(|| format!("cannot measure a group of {size}"))?);
    }
    Ok(reports)
}

async fn measure_group(
    target: &TargetCluster,
    devices: &[GroupDevice],
    users: &[Key],
    params: &Params,
) -> Result<GroupReport> {
    let size = devices.len() as u32;
    eprintln!("{size} devices: measuring commits");
    let (group, epoch, client) = client::measure(devices, users, params.text_bytes).await?;
    let traffic = Traffic {
        target,
        devices,
        group,
        epoch,
        content: random_content(client.message_bytes),
        duration: Duration::from_secs(params.seconds),
    };
    eprintln!("{size} devices: measuring messages to online members");
    let (online, read, read_by_all) = traffic.measure_online().await?;
    eprintln!("{size} devices: measuring messages to offline members");
    let offline = traffic.measure_offline(1).await?;
    let concurrent = traffic.measure_offline(params.in_flight).await?;
    Ok(GroupReport { devices: size, client, online, read, read_by_all, offline, concurrent })
}
