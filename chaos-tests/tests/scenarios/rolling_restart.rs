//! Restarts three nodes one at a time under traffic, on slow disks.
//!
//! No message may be lost or reordered, and resumed sessions must get no duplicates. Each process
//! must exit with status 0 before its deadline and find all of its replicas intact on restart.

use std::time::Duration;

use anyhow::{Result, ensure};
use heliograph_chaos_tests::{
    checker::{Expectation, availability::latency},
    cluster::ClusterOptions,
    history::{Fault, Operation},
    scenario::Scenario,
    workload::WorkloadConfig,
};
use tokio::time::Instant;

use crate::support::{RunParams, assert_passed, read_metric};

/// Time for which traffic runs between two restarts.
const STEP_INTERVAL: Duration = Duration::from_secs(2);

/// Highest request latency that passes the test. A dedicated machine stays below 1 s, but the
/// limit leaves a wide margin for machines that also run builds.
const MAX_LATENCY: Duration = Duration::from_secs(10);

/// Fault rule that delays each sync by 15 ms, so that one of the checkpoints (every 2 s) is in
/// progress when a node stops.
const SLOW_SYNC_RULE: &str = "sync * delay=15";

/// Metric that counts replicas found corrupt.
const CORRUPT_REPLICAS_METRIC: &str = "heliograph_cluster_corrupt_replicas_total";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn rolling_restart_causes_no_loss_or_duplicates() -> Result<()> {
    // Disable regular switching between nodes, so that a client moves to another node only when its
    // node stops.
    let config = WorkloadConfig { messages_per_node: u32::MAX, ..WorkloadConfig::light() };
    let options =
        ClusterOptions::three_nodes_with_faulty_disks("rolling", RunParams::from_env(1).seed);
    let mut scenario = Scenario::start(options, config).await?;
    for node in [1, 2, 3] {
        scenario.cluster.disk(node)?.set_rules(SLOW_SYNC_RULE)?;
    }
    scenario.workload.driver.start_recipients();
    scenario.run_traffic(STEP_INTERVAL).await?;
    for node in [1, 2, 3] {
        let started = Instant::now();
        // The stop fails unless the process exits with status 0 before its deadline.
        scenario.inject(Fault::Stop { node }).await?;
        let stopped = started.elapsed();
        scenario.inject(Fault::Restart { nodes: vec![node] }).await?;
        eprintln!("node {node}: stopped in {stopped:?}, back after {:?}", started.elapsed());
        scenario.run_traffic(STEP_INTERVAL).await?;
        let corrupt_replicas =
            read_metric(&scenario.cluster, node, CORRUPT_REPLICAS_METRIC, "").await?;
        ensure!(
            corrupt_replicas == 0.0,
            "node {node} found {corrupt_replicas} corrupt replicas after a graceful restart"
        );
    }
    let recorder = scenario.recorder.clone();
    let expectation = Expectation::three_nodes(MAX_LATENCY, MAX_LATENCY);
    let (verdict, report) = scenario.finish(&expectation).await?;
    let history = recorder.history();
    let stops = history.events.iter().filter_map(|event| match event.operation {
        Operation::Fault { fault: Fault::Stop { .. }, .. } => Some(event.at),
        _ => None,
    });
    let first_stop = stops.min().unwrap_or_default();
    let latencies = latency::accept_latency(&history, first_stop);
    eprintln!("accept latency since the first stop: {latencies}");
    assert_passed(&verdict, &report)?;
    ensure!(latencies.count > 0 && latencies.max < MAX_LATENCY, "{latencies}");
    // Three recipients use Heliograph's client library, one on each node. When their node stopped,
    // they must have resumed their sessions on another node with a ticket (a single-use
    // reconnection token).
    ensure!(report.resumed_by_ticket > 0, "no client resumed with a ticket: {report:?}");
    Ok(())
}
