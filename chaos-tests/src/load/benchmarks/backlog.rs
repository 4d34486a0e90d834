//! Fills mailboxes with several times more data than a node has memory, and then drains them.
//!
//! A node takes its memory limit from its cgroup, which only a privileged user can change. The
//! benchmark therefore does not enforce the limit. It gives the nodes the client memory budget that
//! they would derive from the limit, and reports their peak memory for comparison. The nodes derive
//! their checkpoint budget from the real memory, so they may use more than a limited node would.

use anyhow::Result;
use clap::value_parser;
use serde::Serialize;

use crate::load::{
    cost::{MessageCost, MetricsSnapshot},
    prefill::Prefill,
    progress::PhaseReport,
    target::{ClusterSpec, TargetCluster},
};

/// The parameters of the backlog benchmark.
#[derive(Clone, Copy, Debug, Serialize, clap::Args)]
pub struct Params {
    /// Size of the backlog in MiB. Each node needs about 3 times this much disk space
    #[arg(long, default_value_t = 1_024, value_parser = value_parser!(u64).range(1..=1 << 30))]
    pub mib: u64,
    /// Memory limit of a node in MiB, to compare the peak memory with. It is not enforced
    #[arg(long, default_value_t = 256, value_parser = value_parser!(u64).range(128..))]
    pub memory_mib: u64,
    /// Message size in bytes, before Base64 encoding
    #[arg(long, default_value_t = 4_096, value_parser = value_parser!(u32).range(1..))]
    pub content_bytes: u32,
    /// Number of recipient mailboxes, used round-robin
    #[arg(long, default_value_t = 1_000, value_parser = value_parser!(u32).range(1..))]
    pub mailboxes: u32,
    /// Number of recipients that receive their messages at the same time
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u32).range(1..))]
    pub concurrency: u32,
}

/// The results of the backlog benchmark.
#[derive(Clone, Debug, Serialize)]
pub struct BacklogReport {
    /// The parameters of the run.
    #[serde(flatten)]
    pub params: Params,
    /// The rate at which messages were accepted.
    pub fill: PhaseReport,
    /// The rate at which messages were received.
    pub drain: PhaseReport,
    /// The highest resident memory of any node until the backlog was full, in MiB.
    pub fill_peak_resident_mib: u64,
    /// The highest resident memory of any node during the whole run, in MiB.
    pub peak_resident_mib: u64,
    /// The work that the cluster did per message, during the whole run.
    pub per_message: MessageCost,
}

/// Runs the backlog benchmark on a new cluster.
///
/// # Errors
/// Returns an error if the mailboxes cannot be filled or an accepted message is never delivered.
pub async fn run(spec: &ClusterSpec, params: Params) -> Result<BacklogReport> {
    let mut options = spec.to_options("load-backlog");
    // A node gives 25% of its memory to clients.
    let client_memory = format!("{}MiB", params.memory_mib / 4);
    options.settings.push(("HELIOGRAPH_CLIENT__MAX_MEMORY".to_owned(), client_memory));
    let target = TargetCluster::start_with_options(options).await?;
    let endpoints = target.endpoints();
    let messages = (params.mib << 20) / u64::from(params.content_bytes);
    let mut prefill = Prefill::new(params.mailboxes, params.content_bytes as usize);
    prefill.register(endpoints, messages).await?;
    let metrics = MetricsSnapshot::capture(endpoints).await?;
    let fill = prefill.fill(endpoints, messages).await?;
    let fill_peak_resident_mib = target.peak_resident_mib()?;
    let (drain, _) = prefill.drain(endpoints, params.concurrency).await?;
    prefill.finish().await?;
    Ok(BacklogReport {
        params,
        fill,
        drain,
        fill_peak_resident_mib,
        peak_resident_mib: target.peak_resident_mib()?,
        per_message: metrics.cost_until(&MetricsSnapshot::capture(endpoints).await?),
    })
}
