//! Samples the resource usage, latency and maintenance of each node during a soak test.

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};

use anyhow::{Context as _, Result};
use futures_util::future::join_all;
use tokio::{
    sync::watch,
    task::{JoinSet, spawn_blocking},
    time::sleep,
};

use crate::{
    cluster::{LocalCluster, metric_sum, process_usage},
    history::{Maintenance, NEMESIS_PROCESS, NodeUsage, Operation, Phase},
    recorder::Recorder,
    timeline::{NODE_SAMPLE_INTERVAL, NodeSample},
    wire::RestClient,
};

/// The number of samples whose minimum is a node's usage at rest. A single sample could fall into a
/// snapshot or a key rotation, which briefly need more of everything.
const SAMPLES_AT_REST: u32 = 5;

/// The background tasks that sample the nodes, until this value is dropped.
pub(super) struct Sampler {
    nodes: Vec<SampledNode>,
    recorder: Recorder,
    /// The maintenance of each node in the current round.
    maintenance: Arc<Mutex<BTreeMap<u16, Maintenance>>>,
    _tasks: JoinSet<()>,
}

#[derive(Clone)]
struct SampledNode {
    id: u16,
    address: SocketAddr,
    data_dir: PathBuf,
    pids: watch::Receiver<BTreeMap<u16, u32>>,
}

/// The state of a node's process at one moment.
#[derive(Default)]
struct Reading {
    pid: u32,
    usage: NodeUsage,
    metrics: String,
}

impl Sampler {
    /// Starts to sample the initial members of `cluster`.
    pub(super) fn spawn(cluster: &LocalCluster, recorder: &Recorder) -> Self {
        let nodes = cluster.nodes().iter().map(|node| SampledNode {
            id: node.id,
            address: node.http,
            data_dir: node.data_dir.clone(),
            pids: cluster.watch_pids(),
        });
        let (nodes, mut tasks) = (nodes.collect::<Vec<_>>(), JoinSet::new());
        let maintenance = Arc::default();
        for node in nodes.iter().cloned() {
            tasks.spawn(node.poll(recorder.clone(), Arc::clone(&maintenance)));
        }
        Self { nodes, recorder: recorder.clone(), maintenance, _tasks: tasks }
    }

    /// Records each node's usage without traffic after `round`, and its maintenance in that round.
    /// Round 0 is the start of the run.
    pub(super) async fn record_rest(&self, round: u32) {
        let lowest = join_all(self.nodes.iter().map(SampledNode::lowest_usage)).await;
        let mut maintenance = self.maintenance.lock().unwrap_or_else(PoisonError::into_inner);
        let record = |operation| self.recorder.record(NEMESIS_PROCESS, Phase::Ok, operation);
        for (node, lowest) in self.nodes.iter().map(|node| node.id).zip(lowest) {
            if let Some((pid, usage)) = lowest {
                record(Operation::AtRest { round, node, pid, usage });
            }
            let counts = maintenance.remove(&node).unwrap_or_default();
            if round > 0 {
                record(Operation::Maintained { round, node, counts });
            }
        }
    }
}

impl SampledNode {
    async fn poll(self, recorder: Recorder, maintenance: Arc<Mutex<BTreeMap<u16, Maintenance>>>) {
        let mut previous = Reading::default();
        loop {
            // A dead or paused node leaves a gap in the charts.
            if let Ok(reading) = self.read().await {
                let (counts, latency_micros) = reading.since(&previous);
                let sample = NodeSample { usage: reading.usage, latency_micros };
                recorder.observe(|seen, at| seen.timeline.add_node_sample(at, self.id, sample));
                let mut maintenance = maintenance.lock().unwrap_or_else(PoisonError::into_inner);
                *maintenance.entry(self.id).or_default() += counts;
                previous = reading;
            }
            sleep(NODE_SAMPLE_INTERVAL).await;
        }
    }

    async fn lowest_usage(&self) -> Option<(u32, NodeUsage)> {
        let mut lowest: Option<(u32, NodeUsage)> = None;
        for _ in 0..SAMPLES_AT_REST {
            sleep(NODE_SAMPLE_INTERVAL).await;
            if let Ok(Reading { pid, usage, .. }) = self.read().await {
                lowest = Some((pid, lowest.map_or(usage, |(_, lowest)| lowest.min(usage))));
            }
        }
        lowest
    }

    async fn read(&self) -> Result<Reading> {
        let pid = *self.pids.borrow().get(&self.id).context("the node was never started")?;
        let mut client = RestClient::new(self.address, None);
        let response = client.get("/metrics", NODE_SAMPLE_INTERVAL).await?;
        let metrics = response.body.as_str().context("the metrics are not text")?.to_owned();
        let (process, data_dir) = (process_usage(pid)?, self.data_dir.clone());
        let measure =
            move || [&data_dir, &data_dir.join("snapshots")].map(|dir| allocated_bytes(dir));
        let [disk, snapshots] = spawn_blocking(measure).await?;
        let gauge = |name: &str| {
            let value = metric_sum(&metrics, name).map(|value| value as u64);
            value.with_context(|| format!("the metric {name} is missing"))
        };
        let usage = NodeUsage {
            memory: process.anonymous_bytes,
            disk,
            snapshots,
            open_fds: process.open_fds,
            threads: process.threads,
            tasks: gauge("heliograph_node_tasks")?,
            waiting_messages: gauge("heliograph_cluster_waiting_messages")?,
            entity_messages: gauge("heliograph_cluster_entity_inbox_messages")?
                + gauge("heliograph_cluster_entity_outbox_messages")?,
            idempotency_keys: gauge("heliograph_cluster_entity_idempotency_keys")?,
        };
        Ok(Reading { pid, usage, metrics })
    }
}

impl Reading {
    /// Returns the maintenance since `earlier`, and the mean time to accept a message in
    /// microseconds. The counters of a restarted node begin at 0.
    fn since(&self, earlier: &Self) -> (Maintenance, Option<u64>) {
        let earlier = if earlier.pid == self.pid { earlier.metrics.as_str() } else { "" };
        let increase = |name| {
            metric_sum(&self.metrics, name).unwrap_or(0.0)
                - metric_sum(earlier, name).unwrap_or(0.0)
        };
        let counts = Maintenance {
            snapshots: increase("heliograph_storage_snapshots_written_total") as u64,
            key_rotations: increase("heliograph_cluster_key_retirement_duration_seconds_count")
                as u64,
            scrubs: u64::from(increase("heliograph_cluster_scrub_pass_age_seconds") < 0.0),
            expired_messages: increase("heliograph_cluster_messages_expired_total") as u64,
        };
        let accepted = increase("heliograph_cluster_message_accept_duration_seconds_count");
        let seconds = increase("heliograph_cluster_message_accept_duration_seconds_sum");
        (counts, (accepted > 0.0).then(|| (seconds / accepted * 1e6) as u64))
    }
}

/// Returns the disk space of everything in `dir`, like `du`. Skips files that disappear meanwhile.
fn allocated_bytes(dir: &Path) -> u64 {
    let size = |entry: fs::DirEntry| {
        let metadata = entry.metadata().ok()?;
        let content = if metadata.is_dir() { allocated_bytes(&entry.path()) } else { 0 };
        Some(metadata.blocks() * 512 + content)
    };
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(size).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_loses_no_counts_and_is_not_a_scrub() {
        let reading = |pid, snapshots, scrub_age| Reading {
            pid,
            metrics: format!(
                "heliograph_storage_snapshots_written_total {snapshots}\n\
                 heliograph_cluster_scrub_pass_age_seconds {scrub_age}\n"
            ),
            ..Reading::default()
        };
        let since_first = |later: Reading| {
            let (counts, _) = later.since(&reading(1, 10, 20));
            (counts.snapshots, counts.scrubs)
        };
        assert_eq!(since_first(reading(1, 12, 25)), (2, 0));
        assert_eq!(since_first(reading(1, 12, 3)), (2, 1));
        assert_eq!(since_first(reading(2, 4, 3)), (4, 0));
    }
}
