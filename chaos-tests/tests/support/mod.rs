//! What runs with faults share.
#![allow(dead_code, reason = "not every run needs all of it")]

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use heliograph_chaos_tests::{
    checker::Verdict, cluster::LocalCluster, wire::RestClient, workload::WorkloadReport,
};
use hyper::StatusCode;
use rand::{SeedableRng as _, rngs::SmallRng};
use tokio::time::{Instant, sleep};

/// Repeats a run's decisions.
const SEED_ENV: &str = "HELIOGRAPH_CHAOS_SEED";
/// How long a run is.
const ROUNDS_ENV: &str = "HELIOGRAPH_CHAOS_ROUNDS";

/// What decides a run.
pub(crate) struct RunParams {
    pub(crate) seed: u64,
    pub(crate) rounds: u32,
    pub(crate) rng: SmallRng,
}

impl RunParams {
    /// From the environment, else by chance and with so many rounds. Prints what it takes to run it
    /// again.
    pub(crate) fn from_env(rounds: u32) -> Self {
        let parse_env = |name| std::env::var(name).ok().and_then(|text: String| text.parse().ok());
        let seed = parse_env(SEED_ENV).unwrap_or_else(rand::random);
        let rounds = parse_env(ROUNDS_ENV).map_or(rounds, |rounds: u64| rounds as u32);
        eprintln!("{SEED_ENV}={seed} {ROUNDS_ENV}={rounds}");
        Self { seed, rounds, rng: SmallRng::seed_from_u64(seed) }
    }
}

/// Nothing was lost, and nobody was answered what he should not be.
pub(crate) fn assert_passed(verdict: &Verdict, report: &WorkloadReport) -> Result<()> {
    ensure!(verdict.passed(), "{verdict}");
    ensure!(report.rejections.is_empty(), "{:?}", report.rejections);
    ensure!(report.missing == 0, "{report:?}");
    Ok(())
}

/// How long one question to a node may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Between two looks at something that tells nobody of itself.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Far longer than anything takes that is waited for.
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

/// A metric of a node: the sum over its samples whose labels contain `label`; 0 where there is none.
pub(crate) async fn read_metric(
    cluster: &LocalCluster,
    node: u16,
    name: &str,
    label: &str,
) -> Result<f64> {
    let reply =
        RestClient::new(cluster.node(node)?.http, None).get("/metrics", REQUEST_TIMEOUT).await?;
    let text = reply.body.as_str().context("metrics are text")?;
    let mut sum = 0.0;
    for line in text.lines() {
        let Some(suffix) = line.strip_prefix(name) else { continue };
        let Some((labels, value)) = suffix.split_once(' ') else { continue };
        let is_match = labels.is_empty() || labels.starts_with('{');
        if is_match && labels.contains(label) {
            sum += value.parse::<f64>().context("a metric is a number")?;
        }
    }
    Ok(sum)
}

/// Waits until the node says on `/readyz` that it does not serve, and why: with this word.
pub(crate) async fn wait_for_not_ready(
    cluster: &LocalCluster,
    node: u16,
    reason: &str,
) -> Result<()> {
    let mut rest = RestClient::new(cluster.node(node)?.http, None);
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let last = rest.get("/readyz", REQUEST_TIMEOUT).await;
        if let Ok(reply) = &last
            && reply.status == StatusCode::SERVICE_UNAVAILABLE
            && reply.body.to_string().contains(reason)
        {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "node {node} does not speak of its {reason}: {last:?}");
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until a metric of a node is at least `least`. While a process begins anew it answers
/// nothing.
pub(crate) async fn wait_for_metric(
    cluster: &LocalCluster,
    node: u16,
    name: &str,
    min: f64,
) -> Result<()> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let value = read_metric(cluster, node, name, "").await;
        if value.as_ref().is_ok_and(|value| *value >= min) {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "{name} of node {node} stays at {value:?}");
        sleep(POLL_INTERVAL).await;
    }
}
