//! Cold starts: how long a node with much data takes until it is ready.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use anyhow::Result;
use rustix::fs::{Advice, fadvise};
use serde::Serialize;
use tokio::time::Instant;

use crate::{
    cluster::LocalCluster,
    load::{
        generator::prefill::Prefill,
        target::{ClusterSpec, SETTLE_DELAY},
    },
};

/// The node that is started again and again.
const RESTARTED_NODE: u16 = 3;

/// What to measure.
#[derive(Clone, Copy, Debug)]
pub struct Params {
    /// Bytes of content that wait in mailboxes.
    pub stored_bytes: u64,
    /// Content of each message, in bytes before Base64.
    pub content_bytes: usize,
    /// Mailboxes they go to, in turn.
    pub mailboxes: u32,
    /// Starts of each kind.
    pub starts: u32,
}

impl Params {
    /// What the bars are measured with: 1 GiB.
    pub const DEFAULT: Self =
        Self { stored_bytes: 1 << 30, content_bytes: 1_024, mailboxes: 1_000, starts: 3 };
}

/// How a node ended before a start, and what of its files was in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestartMode {
    /// SIGTERM, files in the page cache.
    Stop,
    /// SIGTERM, and nothing in the page cache.
    StopUncached,
    /// `kill -9`, files in the page cache.
    Kill,
    /// `kill -9`, and nothing in the page cache.
    KillUncached,
}

impl RestartMode {
    const ALL: [Self; 4] = [Self::Stop, Self::StopUncached, Self::Kill, Self::KillUncached];
}

/// What came of it.
#[derive(Clone, Debug, Serialize)]
pub struct ColdStartReport {
    /// Messages that wait.
    pub messages: u64,
    /// Content of each.
    pub content_bytes: usize,
    /// How long it took to send them.
    pub fill_seconds: f64,
    /// Bytes of the node's files before the first start, by directory.
    pub file_bytes: BTreeMap<String, u64>,
    /// Seconds until ready, of each start.
    pub starts: Vec<(RestartMode, Vec<f64>)>,
}

/// Fills a fresh cluster and starts one of its nodes again and again.
///
/// # Errors
/// When something is not accepted, or a node does not start.
pub async fn run(spec: &ClusterSpec, params: Params) -> Result<ColdStartReport> {
    let mut cluster = LocalCluster::start(spec.to_options("cold")).await?;
    let messages = params.stored_bytes / params.content_bytes.max(1) as u64;
    let started = Instant::now();
    let Params { content_bytes, mailboxes, .. } = params;
    Prefill { messages, mailboxes, content_bytes }.run(&cluster.endpoints(), 0).await?;
    let fill_seconds = started.elapsed().as_secs_f64();
    cluster.wait_caught_up().await?;
    // Starts are to be measured, and not what else the disk does.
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

/// Ends a node and starts it. Answers how long it took until it was ready.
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

/// Takes the files below `dir` out of the page cache.
fn evict_page_cache(dir: &Path) -> Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            evict_page_cache(&entry.path())?;
            continue;
        }
        let file = fs::File::open(entry.path())?;
        // What is not on the disk cannot be forgotten.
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
