//! Measures one cluster in three distant regions: send latency, throughput, the stall when a region
//! is lost, and the rate at which an empty node catches up.
//!
//! A client in a region connects to that region's nodes without a delay. Every part of the
//! benchmark verifies all of its messages.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::value_parser;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::{
    address::zone_names,
    cluster::{ClusterOptions, LocalCluster},
    faults::{DistancePreset, Distances},
    histogram::LatencySummary,
    load::{
        cost::MetricsSnapshot,
        prefill::Prefill,
        target::{ClusterSpec, STABLE_TIMEOUT},
        traffic::{
            self, ClientTransport, DEFAULT_SENDERS, DRAIN_TIMEOUT, LoadModel, LoadProfile,
            TrafficConfig,
        },
    },
    wire::ClientEndpoint,
};

/// The number of mailboxes, which is enough to cover every shard of a small cluster.
const MAILBOXES: u32 = 48;
/// The size of a message in bytes, as in the other benchmarks.
const CONTENT_BYTES: usize = 256;
/// The time for which traffic runs before a measurement or a fault.
const WARM_UP: Duration = Duration::from_secs(2);
/// The size of the messages that fill a snapshot, in bytes. They are stored in the shard's state.
const SNAPSHOT_MESSAGE_BYTES: usize = 16 << 10;
/// The size of the messages that are stored as blobs, in bytes.
const BLOB_MESSAGE_BYTES: usize = 512 << 10;
/// The amount of content in flight while the cluster is filled, in bytes. It stays well within the
/// nodes' memory limit for clients.
const FILL_BYTES_IN_FLIGHT: usize = 8 << 20;
/// The age at which a shard replaces its snapshot in the catch-up measurement. With the default of
/// 1 hour, an empty node would receive much of the data from the Raft log.
const SNAPSHOT_AGE: Duration = Duration::from_secs(5);
/// The size of the Raft log that a node keeps in the catch-up measurement. With the default of
/// 256 MiB, the leaders would still have all entries and send no snapshot.
const KEPT_LOG_SIZE: &str = "2MiB";
/// Maximum time for an empty node to catch up. It allows 1 GiB at about 1 MiB/s.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1_000);
/// The interval at which the traffic between nodes is sampled while a node catches up.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
const MIB: f64 = (1 << 20) as f64;

/// The parameters of the regions benchmark.
#[derive(Clone, Debug, Serialize, clap::Args)]
pub struct Params {
    /// Comma-separated measurements to run
    #[arg(long, value_enum, value_delimiter = ',', default_value = "latency,loss,catch-up")]
    pub parts: Vec<Part>,
    /// Messages per second, for the latency under load and while a region is lost
    #[arg(long, default_value_t = 1_000, value_parser = value_parser!(u32).range(1..))]
    pub rate: u32,
    /// Number of messages in flight while throughput is measured
    #[arg(long, default_value_t = 2_048, value_parser = value_parser!(u32).range(1..))]
    pub in_flight: u32,
    /// Duration in seconds of each latency measurement, and of each loss of a region
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..))]
    pub seconds: u64,
    /// Amount of data that an empty node must fetch in MiB, first as blobs and then as snapshots
    #[arg(long, default_value_t = 192, value_parser = value_parser!(u64).range(24..=1_024))]
    pub mib: u64,
    /// Spread the leaders over all regions, instead of setting `leader-zones`
    #[arg(long)]
    pub spread_leaders: bool,
}

/// A group of measurements.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Part {
    /// Send latency in each region, and throughput.
    Latency,
    /// The stall when each region is lost.
    Loss,
    /// The rate at which an empty node fetches blobs and snapshots.
    CatchUp,
}

/// The results of the regions benchmark.
#[derive(Clone, Debug, Serialize)]
pub struct RegionsReport {
    params: Params,
    distances: Distances,
    /// The preferred leader zones while latency, throughput and losses are measured.
    leader_zones: Vec<String>,
    latency: Vec<RegionLatency>,
    /// Messages per second that clients in the first region sent.
    throughput: Option<f64>,
    losses: Vec<RegionLoss>,
    catch_up: Vec<CatchUp>,
}

/// The send latency for a client in one region.
#[derive(Clone, Debug, Serialize)]
struct RegionLatency {
    region: String,
    /// The round-trip time from this region to the nearest other region, in milliseconds.
    round_trip_ms: f64,
    /// The latency with one message in flight.
    idle: Latency,
    /// The latency at a fixed rate, measured from the time at which each message was due.
    loaded: Latency,
}

/// A latency in milliseconds, and in round trips to the nearest other region.
#[derive(Clone, Debug, Serialize)]
struct Latency {
    #[serde(flatten)]
    millis: LatencySummary,
    p50_round_trips: f64,
    p99_round_trips: f64,
}

/// The effect of one region's loss on the clients in the other regions.
#[derive(Clone, Debug, Serialize)]
struct RegionLoss {
    region: String,
    /// The longest time from when a message was due until it was accepted, in milliseconds.
    send_stall_ms: f64,
    /// The longest time in which a mailbox accepted or delivered nothing, in milliseconds.
    mailbox_stall_ms: u64,
    /// The number of accepted messages. All of them arrived while the region was still lost.
    verified_messages: u64,
}

/// The recovery of a node that has lost its disk.
#[derive(Clone, Debug, Serialize)]
struct CatchUp {
    /// The form in which the node fetched the data: `blobs` or `snapshots`.
    data: &'static str,
    /// The round-trip time between the node's region and the preferred leader zone, in
    /// milliseconds.
    round_trip_ms: f64,
    /// The time from the start of the empty node until the cluster was healthy.
    seconds: f64,
    /// The stored content in MiB, divided by `seconds`.
    mib_per_second: f64,
    /// The traffic between all nodes during that time, in MiB.
    transferred_mib: f64,
    /// The rate of the middle 80% of that traffic, which leaves out the node's start and admission.
    transfer_mib_per_second: f64,
    snapshots_installed: f64,
}

/// Runs the regions benchmark on new clusters. Losing a region needs a private network namespace.
///
/// # Errors
/// Returns an error if the cluster does not recover, or if a check of the messages fails.
pub async fn run(spec: &ClusterSpec, params: Params) -> Result<RegionsReport> {
    ensure!(spec.nodes >= DistancePreset::ZONES, "the benchmark needs a node in each of 3 regions");
    let preset = spec.distances.unwrap_or(DistancePreset::ThreeRegions);
    let options = ClusterSpec { distances: Some(preset), ..*spec }.to_options("load-regions");
    let zones = zone_names(DistancePreset::ZONES);
    let mut report = RegionsReport {
        params: params.clone(),
        distances: preset.distances(),
        leader_zones: if params.spread_leaders { Vec::new() } else { zones.clone() },
        latency: Vec::new(),
        throughput: None,
        losses: Vec::new(),
        catch_up: Vec::new(),
    };
    let has = |part| params.parts.contains(&part);
    if has(Part::Latency) || has(Part::Loss) {
        let mut bench = Bench::start(options.clone(), &zones, &params).await?;
        if has(Part::Latency) {
            for zone in &zones {
                report.latency.push(print_progress(bench.measure_latency(zone).await)?);
            }
            report.throughput = Some(print_progress(bench.measure_throughput(&zones[0]).await)?);
        }
        for zone in zones.iter().filter(|_| has(Part::Loss)) {
            report.losses.push(print_progress(bench.measure_loss(zone).await)?);
        }
    }
    if has(Part::CatchUp) {
        report.catch_up = run_catch_up(options, &params).await?;
    }
    Ok(report)
}

/// Measures how fast a node catches up across the longest distance, from leaders at the other end.
async fn run_catch_up(mut options: ClusterOptions, params: &Params) -> Result<Vec<CatchUp>> {
    let age = format!("{}s", SNAPSHOT_AGE.as_secs());
    for (key, value) in [("SNAPSHOT_AGE", age), ("SNAPSHOT_LOG_SIZE", KEPT_LOG_SIZE.to_owned())] {
        options.settings.push((format!("HELIOGRAPH_TEST_HOOKS__{key}"), value));
    }
    let longest =
        options.distances.0.iter().max_by(|a, b| a.round_trip_ms.total_cmp(&b.round_trip_ms));
    let longest = longest.context("the zones have no distance")?.clone();
    let [leader_zone, zone] = longest.between;
    let mut bench = Bench::start(options, &[leader_zone], params).await?;
    let mut results = Vec::new();
    // Blobs come first, because a snapshot can still contain messages after they were received.
    for data in [("blobs", BLOB_MESSAGE_BYTES), ("snapshots", SNAPSHOT_MESSAGE_BYTES)] {
        let result = bench.measure_catch_up(&zone, longest.round_trip_ms, data).await;
        results.push(print_progress(result)?);
    }
    Ok(results)
}

/// Prints a partial result, so that it is not lost if a later measurement fails.
fn print_progress<T: Serialize>(result: Result<T>) -> Result<T> {
    let value = result?;
    eprintln!("{}", serde_json::to_string(&value)?);
    Ok(value)
}

/// A running cluster in three regions.
struct Bench<'a> {
    cluster: LocalCluster,
    distances: Distances,
    /// The most preferred leader zone.
    first_zone: String,
    params: &'a Params,
}

impl<'a> Bench<'a> {
    async fn start(
        options: ClusterOptions,
        leader_zones: &[String],
        params: &'a Params,
    ) -> Result<Self> {
        let distances = options.distances.clone();
        let mut cluster = LocalCluster::start(options).await?;
        if !params.spread_leaders {
            cluster.set_leader_zones(leader_zones).await?;
        }
        Ok(Self { cluster, distances, first_zone: leader_zones[0].clone(), params })
    }

    /// Waits until the cluster is healthy and its leaders are in the preferred zone.
    async fn settle(&mut self) -> Result<()> {
        self.cluster.wait_healthy(STABLE_TIMEOUT).await?;
        if !self.params.spread_leaders {
            self.cluster.wait_for_leaders_in(&self.first_zone).await?;
        }
        Ok(())
    }

    /// Returns the endpoints of the nodes that are inside `zone`, and of those outside it.
    fn split_endpoints(&self, zone: &str) -> (Vec<ClientEndpoint>, Vec<ClientEndpoint>) {
        let inside = self.cluster.nodes_in(zone);
        let (mut near, mut far) = (Vec::new(), Vec::new());
        for (id, endpoint) in self.cluster.ids().into_iter().zip(self.cluster.endpoints()) {
            if inside.contains(&id) { near.push(endpoint) } else { far.push(endpoint) }
        }
        (near, far)
    }

    fn profile(&self, mode: LoadModel, load: u32) -> LoadProfile {
        let traffic = TrafficConfig {
            transport: ClientTransport::Ws,
            mailboxes: MAILBOXES,
            content_bytes: CONTENT_BYTES,
            warm_up: WARM_UP,
            duration: Duration::from_secs(self.params.seconds),
        };
        LoadProfile { mode, load, senders: DEFAULT_SENDERS.min(load), traffic }
    }

    /// Runs traffic among clients in `zone`, and returns the time until messages were accepted.
    async fn send_from(
        &mut self,
        zone: &str,
        mode: LoadModel,
        load: u32,
    ) -> Result<LatencySummary> {
        self.settle().await?;
        let profile = self.profile(mode, load);
        let mut driver = profile.start(&self.split_endpoints(zone).0).await?;
        let end = WARM_UP + profile.traffic.duration;
        driver.recorder().observe(|seen, now| seen.timeline.measure(now + WARM_UP..now + end));
        sleep(end).await;
        traffic::finish(&mut driver).await?;
        let (latency, ..) = driver.recorder().observe(|seen, _| seen.timeline.window_results());
        ensure!(latency.count > 0, "no message was both sent and accepted during the measurement");
        Ok(latency)
    }

    async fn measure_latency(&mut self, zone: &str) -> Result<RegionLatency> {
        let round_trip_ms =
            self.distances.nearest_round_trip_ms(zone).context("the zone has no distance")?;
        let latency = |millis: LatencySummary| Latency {
            millis,
            p50_round_trips: millis.p50_ms / round_trip_ms,
            p99_round_trips: millis.p99_ms / round_trip_ms,
        };
        let idle = latency(self.send_from(zone, LoadModel::Closed, 1).await?);
        let loaded = latency(self.send_from(zone, LoadModel::Open, self.params.rate).await?);
        Ok(RegionLatency { region: zone.to_owned(), round_trip_ms, idle, loaded })
    }

    async fn measure_throughput(&mut self, zone: &str) -> Result<f64> {
        let accepted = self.send_from(zone, LoadModel::Closed, self.params.in_flight).await?.count;
        Ok(accepted as f64 / self.params.seconds as f64)
    }

    /// Loses a region while clients in the other regions send at a fixed rate.
    async fn measure_loss(&mut self, zone: &str) -> Result<RegionLoss> {
        self.settle().await?;
        let profile = self.profile(LoadModel::Open, self.params.rate);
        let mut driver = profile.start(&self.split_endpoints(zone).1).await?;
        sleep(WARM_UP).await;
        let nodes = self.cluster.nodes_in(zone);
        self.cluster.lose_region(&nodes).await?;
        sleep(profile.traffic.duration).await;
        // Verify the messages before the region returns, so that its copies cannot hide a loss.
        driver.finish(DRAIN_TIMEOUT, DRAIN_TIMEOUT).await?;
        traffic::check_messages(&driver)?;
        let measurements = driver.recorder().finish();
        self.cluster.return_region(&nodes).await?;
        Ok(RegionLoss {
            region: zone.to_owned(),
            send_stall_ms: measurements.accept_latency.max_ms,
            mailbox_stall_ms: measurements.stalls.longest_ms,
            verified_messages: measurements.accepted,
        })
    }

    /// Fills the cluster with messages of `content_bytes`, and replaces a node in `zone`.
    async fn measure_catch_up(
        &mut self,
        zone: &str,
        round_trip_ms: f64,
        (data, content_bytes): (&'static str, usize),
    ) -> Result<CatchUp> {
        self.settle().await?;
        let (endpoints, mib) = (self.split_endpoints(&self.first_zone).0, self.params.mib);
        let mut backlog = Prefill::new(MAILBOXES, content_bytes);
        backlog.in_flight = (FILL_BYTES_IN_FLIGHT / content_bytes) as u32;
        let node = *self.cluster.nodes_in(zone).first().context("the zone has no node")?;
        backlog.fill(&endpoints, (mib << 20) / content_bytes as u64).await?;
        self.cluster.kill(&[node]).await?;
        self.cluster.wipe_disk(node)?;
        sleep(2 * SNAPSHOT_AGE).await;
        self.cluster.replace_node(node).await?;
        let samples = self.sample_catch_up(node).await?;
        let &(elapsed, bytes) = samples.last().context("the traffic was not sampled")?;
        let (seconds, transferred_mib) = (elapsed.as_secs_f64(), bytes as f64 / MIB);
        // In a larger cluster, the nodes of a zone share that zone's replicas.
        let stored_mib = mib as f64 / self.cluster.nodes_in(zone).len() as f64;
        let metrics = MetricsSnapshot::capture(&self.split_endpoints(zone).0[..1]).await?;
        let snapshots_installed = metrics.sum("heliograph_storage_snapshots_installed_total");
        ensure!(
            content_bytes == BLOB_MESSAGE_BYTES || snapshots_installed > 0.0,
            "the node caught up from the Raft log, so no snapshot was measured"
        );
        backlog.drain(&endpoints, MAILBOXES).await?;
        backlog.finish().await?;
        Ok(CatchUp {
            data,
            round_trip_ms,
            seconds,
            mib_per_second: stored_mib / seconds,
            transferred_mib,
            transfer_mib_per_second: middle_rate(&samples) / MIB,
            snapshots_installed,
        })
    }

    /// Starts an empty node, and waits until the cluster is healthy. Returns samples of the time
    /// and the bytes sent between nodes since the start.
    async fn sample_catch_up(&mut self, node: u16) -> Result<Vec<(Duration, u64)>> {
        let read_bytes = self.cluster.links()?.byte_counter();
        let (started, before, mut samples) = (Instant::now(), read_bytes(), Vec::new());
        self.cluster.restart(&[node])?;
        let mut healthy = std::pin::pin!(self.cluster.wait_healthy(CATCH_UP_TIMEOUT));
        loop {
            let result = tokio::time::timeout(SAMPLE_INTERVAL, &mut healthy).await;
            samples.push((started.elapsed(), read_bytes() - before));
            if let Ok(result) = result {
                return result.map(|()| samples);
            }
        }
    }
}

/// Returns the bytes per second between the times at which 10% and 90% of all bytes had been sent.
/// Each sample has a time and the bytes until then.
fn middle_rate(samples: &[(Duration, u64)]) -> f64 {
    let total = samples.last().map_or(0, |(_, bytes)| *bytes);
    let reached = |percent: u64| samples.iter().find(|(_, bytes)| bytes * 100 >= total * percent);
    reached(10)
        .zip(reached(90))
        .map_or(f64::NAN, |(start, end)| (end.1 - start.1) as f64 / (end.0 - start.0).as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn middle_rate_leaves_out_slow_start_and_end() {
        let samples = [(5, 1), (10, 100), (12, 500), (14, 900), (30, 1_000)];
        let samples = samples.map(|(seconds, bytes)| (Duration::from_secs(seconds), bytes));
        assert_eq!(middle_rate(&samples), 200.0);
    }
}
