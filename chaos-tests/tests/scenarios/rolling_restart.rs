//! Three nodes are restarted one after the other under traffic, on disks that take their time: nothing is lost,
//! nothing comes twice to who resumes, order is kept, each process ends with 0 inside its deadline, and finds all its
//! replicas sound when it comes back.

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

/// How long traffic flows between two steps.
const STEP_INTERVAL: Duration = Duration::from_secs(2);

/// A request waits less than 1 s on a machine of its own: that is measured and reported
/// (`docs/guarantees.md`). What fails the test is far more than other builds on the machine add.
const MAX_LATENCY: Duration = Duration::from_secs(10);

/// What a sync takes: checkpoints, every two seconds, are under way when a node stops.
const SLOW_SYNC_RULE: &str = "sync * delay=15";

/// Counts replicas that were found damaged.
const CORRUPT_REPLICAS_METRIC: &str = "heliograph_cluster_corrupt_replicas_total";

#[tokio::test(flavor = "multi_thread")]
async fn rolling_restart_causes_no_loss_or_duplicates() -> Result<()> {
    // Nobody moves by itself: who changes nodes does so because its node went away.
    let config = WorkloadConfig { messages_per_node: u32::MAX, ..WorkloadConfig::light() };
    let options =
        ClusterOptions::three_nodes_with_faulty_disks("rolling", RunParams::from_env(1).seed);
    let mut scenario = Scenario::start(options, config).await?;
    for node in [1, 2, 3] {
        scenario.cluster.disk(node)?.set_rules(SLOW_SYNC_RULE)?;
    }
    scenario.workload.start_recipients();
    scenario.run_traffic(STEP_INTERVAL).await?;
    for node in [1, 2, 3] {
        let started = Instant::now();
        // Fails unless it ends in time, with 0.
        scenario.inject(Fault::Stop { node }).await?;
        let stopped = started.elapsed();
        scenario.inject(Fault::Restart { nodes: vec![node] }).await?;
        eprintln!("node {node}: stopped in {stopped:?}, back after {:?}", started.elapsed());
        scenario.run_traffic(STEP_INTERVAL).await?;
        let corrupt_replicas =
            read_metric(&scenario.cluster, node, CORRUPT_REPLICAS_METRIC, "").await?;
        ensure!(
            corrupt_replicas == 0.0,
            "{corrupt_replicas} replicas of node {node} were sound and are not"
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
    eprintln!("from the first stop on, {latencies}");
    assert_passed(&verdict, &report)?;
    ensure!(latencies.count > 0 && latencies.max < MAX_LATENCY, "{latencies}");
    // Three recipients use the product's client, each at one node: each had to go on somewhere.
    ensure!(report.resumed.by_ticket > 0, "nobody resumed by ticket: {report:?}");
    Ok(())
}
