//! Cold start benchmark. It measures how long a node with a lot of data takes to become ready.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use anyhow::Result;
use rustix::fs::{Advice, fadvise};
use serde::Serialize;
use tokio::time::Instant;

use crate::{
    cluster::LocalCluster,
    load::{
        prefill::Prefill,
        target::{ClusterSpec, SETTLE_DELAY},
    },
};

/// The id of the node that the benchmark restarts in order to measure its startup time.
const RESTARTED_NODE: u16 = 3;

/// The parameters of the cold start benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Params {
    /// The total size of the stored messages, in bytes.
    pub stored_bytes: u64,
    /// The message size in bytes, before Base64 encoding.
    pub content_bytes: usize,
    /// The number of recipient mailboxes, used round-robin.
    pub mailboxes: u32,
    /// The number of times that the benchmark restarts the node and measures its startup time, for
    /// each `RestartMode`.
    pub starts: u32,
}

impl Params {
    /// The default parameters, with which the cluster stores 1 GiB of messages. The performance
    /// targets for startup time assume these parameters.
    pub const DEFAULT: Self =
        Self { stored_bytes: 1 << 30, content_bytes: 1_024, mailboxes: 1_000, starts: 3 };
}

/// The way in which a node is stopped, and the state of the page cache when it restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestartMode {
    /// Stops the node with SIGTERM, and restarts it while its files are still in the page cache.
    Stop,
    /// Stops the node with SIGTERM, and evicts its files from the page cache before restarting it.
    StopUncached,
    /// Kills the node with SIGKILL, and restarts it while its files are still in the page cache.
    Kill,
    /// Kills the node with SIGKILL, and evicts its files from the page cache before restarting it.
    KillUncached,
}

impl RestartMode {
    const ALL: [Self; 4] = [Self::Stop, Self::StopUncached, Self::Kill, Self::KillUncached];
}

/// The results of the cold start benchmark.
#[derive(Clone, Debug, Serialize)]
pub struct ColdStartReport {
    /// The number of stored messages.
    pub messages: u64,
    /// The message size, in bytes.
    pub content_bytes: usize,
    /// The time taken to send the messages, in seconds.
    pub fill_seconds: f64,
    /// The size of the node's files before the first restart, in bytes per directory.
    pub file_bytes: BTreeMap<String, u64>,
    /// The measured startup times in seconds, grouped by the way in which the node was restarted.
    pub starts: Vec<(RestartMode, Vec<f64>)>,
}

/// Fills a new cluster with messages and times repeated restarts of one node.
///
/// # Errors
/// Returns an error if messages are rejected or the node fails to start.
pub async fn run(spec: &ClusterSpec, params: Params) -> Result<ColdStartReport> {
    let mut cluster = LocalCluster::start(spec.to_options("cold")).await?;
    let messages = params.stored_bytes / params.content_bytes.max(1) as u64;
    let started = Instant::now();
    let Params { content_bytes, mailboxes, .. } = params;
    Prefill::unread(mailboxes, content_bytes).fill(&cluster.endpoints(), messages).await?;
    let fill_seconds = started.elapsed().as_secs_f64();
    cluster.wait_caught_up().await?;
    // Let background writes finish, so that they do not distort the startup times.
    tokio::time::sleep(SETTLE_DELAY).await;
    let file_bytes = bytes_by_directory(&cluster.node(RESTARTED_NODE)?.data_dir)?;
    let mut starts = Vec::new();
    for mode in RestartMode::ALL {
        let mut seconds = Vec::new();
        for _ in 0..params.starts {
            seconds.push(measure_restart(&mut cluster, mode).await?.as_secs_f64());
            cluster.wait_caught_up().await?;
        }
        starts.push((mode, seconds));
    }
    cluster.stop().await?;
    Ok(ColdStartReport { messages, content_bytes, fill_seconds, file_bytes, starts })
}

/// Stops and restarts a node, and returns the time from its start until it was ready.
pub(crate) async fn measure_restart(
    cluster: &mut LocalCluster,
    mode: RestartMode,
) -> Result<Duration> {
    match mode {
        RestartMode::Stop | RestartMode::StopUncached => cluster.stop_node(RESTARTED_NODE).await?,
        RestartMode::Kill | RestartMode::KillUncached => cluster.kill(&[RESTARTED_NODE]).await?,
    }
    if matches!(mode, RestartMode::StopUncached | RestartMode::KillUncached) {
        evict_page_cache(&cluster.node(RESTARTED_NODE)?.data_dir)?;
    }
    let started = Instant::now();
    cluster.restart(&[RESTARTED_NODE])?;
    cluster.wait_ready(RESTARTED_NODE).await?;
    Ok(started.elapsed())
}

/// Evicts all files under `dir` from the page cache.
fn evict_page_cache(dir: &Path) -> Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            evict_page_cache(&entry.path())?;
            continue;
        }
        let file = fs::File::open(entry.path())?;
        // Sync first, because dirty pages cannot be evicted.
        file.sync_all()?;
        fadvise(&file, 0, None, Advice::DontNeed)?;
    }
    Ok(())
}

fn bytes_by_directory(data_dir: &Path) -> Result<BTreeMap<String, u64>> {
    let mut bytes = BTreeMap::new();
    for entry in fs::read_dir(data_dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            let mut sum = 0;
            for file in fs::read_dir(entry.path())? {
                sum += file?.metadata()?.len();
            }
            bytes.insert(entry.file_name().to_string_lossy().into_owned(), sum);
        }
    }
    Ok(bytes)
}
