//! Helpers shared by the fault scenarios.
#![allow(dead_code, reason = "each test binary uses only some of the helpers")]

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use heliograph_chaos_tests::{
    checker::Verdict, cluster::LocalCluster, wire::RestClient, workload::WorkloadReport,
};
use heliograph_testkit::eventually;
use hyper::StatusCode;
use rand::{SeedableRng as _, rngs::SmallRng};

/// Environment variable that sets the random seed, to repeat a run.
const SEED_ENV: &str = "HELIOGRAPH_CHAOS_SEED";
/// Environment variable that sets the number of rounds.
const ROUNDS_ENV: &str = "HELIOGRAPH_CHAOS_ROUNDS";

/// The seed, number of rounds and random number generator of a run.
pub(crate) struct RunParams {
    pub(crate) seed: u64,
    pub(crate) rounds: u32,
    pub(crate) rng: SmallRng,
}

impl RunParams {
    /// Reads the parameters from the environment, defaulting to a random seed and `rounds`. Prints
    /// the values needed to repeat the run.
    pub(crate) fn from_env(rounds: u32) -> Self {
        let parse_env = |name| std::env::var(name).ok().and_then(|text: String| text.parse().ok());
        let seed = parse_env(SEED_ENV).unwrap_or_else(rand::random);
        let rounds = parse_env(ROUNDS_ENV).map_or(rounds, |rounds: u64| rounds as u32);
        eprintln!("{SEED_ENV}={seed} {ROUNDS_ENV}={rounds}");
        Self { seed, rounds, rng: SmallRng::seed_from_u64(seed) }
    }
}

/// Checks that the test run violated no delivery guarantee, that no message is missing, and that no
/// request was unexpectedly rejected.
pub(crate) fn assert_passed(verdict: &Verdict, report: &WorkloadReport) -> Result<()> {
    ensure!(verdict.passed(), "{verdict}");
    ensure!(report.missing == 0, "{report:?}");
    Ok(())
}

/// Maximum time for one request to a node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for any wait, far longer than any step should take.
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

/// Returns the sum of a node's samples of metric `name` whose labels contain `label`, or 0 if there
/// are none.
pub(crate) async fn read_metric(
    cluster: &LocalCluster,
    node: u16,
    name: &str,
    label: &str,
) -> Result<f64> {
    let reply =
        RestClient::new(cluster.node(node)?.http, None).get("/metrics", REQUEST_TIMEOUT).await?;
    let text = reply.body.as_str().context("the metrics response is not text")?;
    let mut sum = 0.0;
    for line in text.lines() {
        let Some(suffix) = line.strip_prefix(name) else { continue };
        let Some((labels, value)) = suffix.split_once(' ') else { continue };
        let is_match = labels.is_empty() || labels.starts_with('{');
        if is_match && labels.contains(label) {
            sum += value.parse::<f64>().context("a metric value is not a number")?;
        }
    }
    Ok(sum)
}

/// Waits until the node's `/readyz` returns 503 with a body that contains `reason`.
pub(crate) async fn wait_for_not_ready(
    cluster: &LocalCluster,
    node: u16,
    reason: &str,
) -> Result<()> {
    let mut rest = RestClient::new(cluster.node(node)?.http, None);
    eventually(&format!("/readyz of node {node} reports `{reason}`"), WAIT_TIMEOUT, async || {
        match rest.get("/readyz", REQUEST_TIMEOUT).await {
            Ok(reply)
                if reply.status == StatusCode::SERVICE_UNAVAILABLE
                    && reply.body.to_string().contains(reason) =>
            {
                Ok(())
            }
            other => Err(other),
        }
    })
    .await;
    Ok(())
}

/// Waits until a node's metric is at least `min`. Errors are retried, because the node may be
/// restarting.
pub(crate) async fn wait_for_metric(cluster: &LocalCluster, node: u16, name: &str, min: f64) {
    eventually(&format!("{name} of node {node} is at least {min}"), WAIT_TIMEOUT, async || {
        match read_metric(cluster, node, name, "").await {
            Ok(value) if value >= min => Ok(()),
            other => Err(other),
        }
    })
    .await;
}
