//! The cluster under load: one that runs, or one of our own.

use std::{path::Path, time::Duration};

use anyhow::{Context as _, Result};
use tokio::time::{Instant, sleep_until};

use super::{
    generator::counters::Counters,
    leadership::{LeadershipChanges, LeadershipSnapshot},
    process_stats::ProcessStats,
};
use crate::{
    cluster::{
        ClientProtocol, ClusterOptions, LocalCluster, NodeInfo, PeerNetwork, ProcessUsage,
        process_usage, read_manifest,
    },
    faults::Impairment,
    wire::ClientEndpoint,
};

/// How long leaderships may take to be where they are to be after a start.
pub(super) const STABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a cluster is left alone before what it has taken in is looked at. Longer than a checkpoint waits
/// (30 s), and than what is written of a GiB then takes.
pub(super) const SETTLE_DELAY: Duration = Duration::from_secs(60);

/// A node at rest takes less of a core than this: some 2 % where 64 shards idle.
const MAX_IDLE_CORES: f64 = 0.06;
/// For so long. The state database gives space back once a second.
const IDLE_SAMPLE_TIME: Duration = Duration::from_secs(8);
/// Nobody waits longer for it.
const IDLE_WAIT_TIMEOUT: Duration = Duration::from_secs(300);

/// How often a long run says how far it is.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// A fresh cluster, as it is to be.
#[derive(Clone, Copy, Debug)]
pub struct ClusterSpec {
    /// Nodes.
    pub nodes: u16,
    /// Shards.
    pub shards: u16,
    /// What they speak with clients.
    pub client: ClientProtocol,
    /// Whether they serve radios.
    pub radios: bool,
    /// How long a datagram takes from one to another, in milliseconds.
    pub link_delay_ms: u32,
}

/// How many threads of a node serve.
const WORKER_THREADS_ENV: &str = "HELIOGRAPH_NODE__WORKER_THREADS";

impl ClusterSpec {
    /// What [`LocalCluster::start`] takes. Nodes share the machine's processors, as those of `heliograph dev`
    /// do, but where the environment says otherwise.
    pub(super) fn to_options(&self, name: &'static str) -> ClusterOptions {
        let mut settings = vec![("HELIOGRAPH_CLUSTER__SHARDS".to_owned(), self.shards.to_string())];
        // A few senders fill all mailboxes.
        for share in ["SENDER", "NEWCOMERS"] {
            settings.push((format!("HELIOGRAPH_LIMITS__{share}_SHARE"), "100".to_owned()));
        }
        if std::env::var_os(WORKER_THREADS_ENV).is_none() {
            let cpus = std::thread::available_parallelism().map_or(1, usize::from);
            let threads = (cpus / usize::from(self.nodes.max(1))).max(1);
            settings.push((WORKER_THREADS_ENV.to_owned(), threads.to_string()));
        }
        let Self {
            nodes,
            client: client_protocol,
            radios: mqtt_enabled,
            link_delay_ms: delay_ms,
            ..
        } = *self;
        let peer_network = if delay_ms > 0 { PeerNetwork::Proxied } else { PeerNetwork::Direct };
        let impairment = Impairment { delay_ms, ..Impairment::default() };
        ClusterOptions {
            nodes,
            settings,
            client_protocol,
            mqtt_enabled,
            peer_network,
            impairment,
            ..ClusterOptions::three_nodes(name)
        }
    }
}

/// Where the load goes.
#[derive(Debug)]
pub struct TargetCluster {
    nodes: Vec<NodeInfo>,
    endpoints: Vec<ClientEndpoint>,
    /// Ours, so that it lives as long as the measurement.
    _cluster: Option<LocalCluster>,
}

/// What everybody used when a measurement began.
#[derive(Debug)]
pub(super) struct UsageSnapshot {
    taken_at: Instant,
    generator: ProcessUsage,
    nodes: Vec<ProcessUsage>,
}

/// What everybody used in the measured time, and who led.
#[derive(Debug)]
pub(super) struct WindowStats {
    pub(super) generator: ProcessStats,
    pub(super) nodes: Vec<ProcessStats>,
    pub(super) leadership: LeadershipChanges,
}

impl TargetCluster {
    /// The cluster that `heliograph dev` runs on `directory`.
    ///
    /// # Errors
    /// When there is none.
    pub fn attach(directory: &Path) -> Result<Self> {
        let path = directory.join("cluster.json");
        let nodes = read_manifest(&path)?.context("no heliograph dev runs on that directory")?;
        let endpoints = nodes.iter().map(|node| ClientEndpoint::plain(node.http)).collect();
        Ok(Self { nodes, endpoints, _cluster: None })
    }

    /// A fresh cluster whose leaders are where they are to be.
    ///
    /// # Errors
    /// When it does not start.
    pub async fn start(spec: &ClusterSpec) -> Result<Self> {
        Self::start_with_options(spec.to_options("load")).await
    }

    /// The same, with these options.
    pub(super) async fn start_with_options(options: ClusterOptions) -> Result<Self> {
        let mut cluster = LocalCluster::start(options).await?;
        cluster.wait_healthy(STABLE_TIMEOUT).await?;
        Ok(Self {
            nodes: cluster.nodes().to_vec(),
            endpoints: cluster.endpoints(),
            _cluster: Some(cluster),
        })
    }

    /// Where the nodes serve clients.
    pub(super) fn endpoints(&self) -> &[ClientEndpoint] {
        &self.endpoints
    }

    /// The directory in which the first node has its own.
    pub(super) fn base_dir(&self) -> Result<&Path> {
        self.nodes.first().and_then(|node| node.data_dir.parent()).context("there is no node")
    }

    /// Where the nodes serve radios.
    pub(super) fn mqtt_endpoints(&self) -> Result<Vec<ClientEndpoint>> {
        let endpoint = |node: &NodeInfo| node.mqtt.map(ClientEndpoint::plain);
        let endpoints: Option<_> = self.nodes.iter().map(endpoint).collect();
        endpoints.context("the nodes serve no radios")
    }

    /// Remembers what everybody has used so far.
    pub(super) fn usage_snapshot(&self) -> Result<UsageSnapshot> {
        let nodes = self.nodes.iter().map(|node| process_usage(node.pid)).collect::<Result<_>>()?;
        Ok(UsageSnapshot {
            taken_at: Instant::now(),
            generator: process_usage(std::process::id())?,
            nodes,
        })
    }

    /// What everybody uses now, and has used since `mark`.
    pub(super) fn stats_since(
        &self,
        baseline: &UsageSnapshot,
    ) -> Result<(ProcessStats, Vec<ProcessStats>)> {
        let elapsed = baseline.taken_at.elapsed().max(Duration::from_millis(1)).as_secs_f64();
        let compare = |id, before: &ProcessUsage, now: ProcessUsage| ProcessStats {
            id,
            cores: now.cpu.saturating_sub(before.cpu).as_secs_f64() / elapsed,
            resident_bytes: now.resident_bytes,
            anonymous_bytes: now.anonymous_bytes,
            written_bytes_per_second: now.written_bytes.saturating_sub(before.written_bytes) as f64
                / elapsed,
        };
        let generator = compare(0, &baseline.generator, process_usage(std::process::id())?);
        let mut nodes = Vec::new();
        for (node, before) in self.nodes.iter().zip(&baseline.nodes) {
            nodes.push(compare(node.id, before, process_usage(node.pid)?));
        }
        Ok((generator, nodes))
    }

    /// What every node uses now; what it has used is that of no time at all.
    pub(super) fn current_stats(&self) -> Result<Vec<ProcessStats>> {
        Ok(self.stats_since(&self.usage_snapshot()?)?.1)
    }

    /// Waits until the nodes have done what was left to do, at most for [`IDLE_WAIT_TIMEOUT`], and answers how
    /// long that took.
    pub(super) async fn wait_until_idle(&self) -> Result<Duration> {
        let started = Instant::now();
        while started.elapsed() < IDLE_WAIT_TIMEOUT {
            let baseline = self.usage_snapshot()?;
            tokio::time::sleep(IDLE_SAMPLE_TIME).await;
            if self.stats_since(&baseline)?.1.iter().all(|node| node.cores < MAX_IDLE_CORES) {
                break;
            }
        }
        Ok(started.elapsed())
    }

    /// Who leads now.
    pub(super) async fn leadership_snapshot(&self) -> Result<LeadershipSnapshot> {
        LeadershipSnapshot::capture(&self.nodes, &self.endpoints).await
    }

    /// Waits for a run's measured time and answers what was used in it. Says on the way how far it is.
    pub(super) async fn measure_window(&self, counters: &Counters) -> Result<WindowStats> {
        sleep_until(counters.started + counters.measure_from).await;
        let before = self.leadership_snapshot().await?;
        let baseline = self.usage_snapshot()?;
        let end = counters.started + counters.measure_until;
        let mut next_report = Instant::now() + PROGRESS_INTERVAL;
        while next_report < end {
            sleep_until(next_report).await;
            eprintln!("{}", counters.progress_line());
            next_report += PROGRESS_INTERVAL;
        }
        sleep_until(end).await;
        let (generator, nodes) = self.stats_since(&baseline)?;
        let leadership = before.changes_until(&self.leadership_snapshot().await?);
        Ok(WindowStats { generator, nodes, leadership })
    }
}
