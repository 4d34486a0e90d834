//! Tests disk failures on a running node.
//!
//! The node must give up its leaderships, report the failure, serve its clients through other
//! nodes, and recover automatically once the disk works again.

use std::time::Duration;

use anyhow::{Result, ensure};
use heliograph_chaos_tests::{
    checker::Expectation,
    cluster::ClusterOptions,
    faults::UnsyncedWrites,
    history::Fault,
    scenario::Scenario,
    wire::{RestClient, register},
    workload::WorkloadConfig,
};
use hyper::StatusCode;
use rand::RngExt as _;
use serde_json::json;
use tokio::time::Instant;

use crate::support::{RunParams, assert_passed, wait_for_not_ready};

const EXPECTATION: Expectation =
    Expectation::three_nodes(Duration::from_secs(60), Duration::from_secs(15));
/// Timeout for each step, far longer than any step should take.
const TIMEOUT: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Disk faults as pairs of a description and a rule for `preload/powercut.c`.
const FAULTS: [(&str, &str); 4] = [
    ("the log's fdatasync fails once", "sync log/*.log EIO count=1"),
    ("the file system is full", "grow * ENOSPC"),
    ("the file system becomes read-only", "modify * EROFS"),
    ("the state store's sync fails once", "sync state/db EIO count=1"),
];

/// Asserts that a client connected only to `node` can send messages to mailboxes on many shards.
async fn assert_accepts_messages(scenario: &Scenario, node: u16) -> Result<()> {
    let address = scenario.cluster.node(node)?.http;
    let name = format!("guest-{}", rand::random::<u32>());
    let device = register(&mut RestClient::new(address, None), &name, TIMEOUT).await?;
    let mut rest = device.rest_client(address);
    for number in 0..20 {
        let body = json!({"recipient_id": format!("nobody-{number}"),
            "message_id": format!("m-{number}"), "content": "AA=="});
        let reply = rest.post("/api/v1/messages/send", &body, REQUEST_TIMEOUT).await?;
        ensure!(
            reply.status == StatusCode::ACCEPTED,
            "message {number} was not accepted: {reply:?}"
        );
    }
    Ok(())
}

async fn assert_alive(scenario: &Scenario, node: u16) -> Result<()> {
    let reply = RestClient::new(scenario.cluster.node(node)?.http, None)
        .get("/livez", REQUEST_TIMEOUT)
        .await?;
    ensure!(reply.status == StatusCode::OK, "{reply:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes over a minute; run by .ci/night"]
async fn nightly_node_with_failed_disk_keeps_serving_and_recovers_automatically() -> Result<()> {
    let mut run = RunParams::from_env(1);
    let mut scenario = Scenario::start(
        ClusterOptions::three_nodes_with_faulty_disks("fail-safe", run.seed),
        WorkloadConfig::light(),
    )
    .await?;
    for round in 0..run.rounds {
        for (number, (description, rules)) in FAULTS.iter().enumerate() {
            scenario.run_traffic(Duration::from_millis(run.rng.random_range(500..2000))).await?;
            // Rotate through the nodes. Each node leads some shards and follows in the others.
            let node = 1 + (round as u16 + number as u16) % 3;
            eprintln!("node {node}: {description}");
            let started = Instant::now();
            scenario.inject(Fault::Disk { nodes: vec![node], rules: (*rules).to_owned() }).await?;
            let is_persistent = !rules.contains("count=");
            scenario.cluster.disk(node)?.wait_triggered(TIMEOUT).await?;
            eprintln!("  fault triggered after {:?}", started.elapsed());
            if is_persistent {
                wait_for_not_ready(&scenario.cluster, node, "disk").await?;
                eprintln!("  node reported not ready after {:?}", started.elapsed());
                assert_alive(&scenario, node).await?;
                assert_accepts_messages(&scenario, node).await?;
                scenario.run_traffic(Duration::from_secs(2)).await?;
            }
            let repaired = Instant::now();
            scenario.inject(Fault::RepairDisk { nodes: vec![node] }).await?;
            eprintln!("  ready {:?} after the repair", repaired.elapsed());
            ensure!(
                scenario.cluster.is_running(node),
                "node {node} should recover without its process exiting"
            );
        }
    }
    // Cut the power to all nodes, which discards all unsynced data. This checks that the nodes
    // wrote their data again after a failed sync had lost it.
    let cut =
        Fault::PowerCut { nodes: vec![1, 2, 3], unsynced: UnsyncedWrites::Lost, seed: run.seed };
    scenario.inject(cut).await?;
    scenario.inject(Fault::Restart { nodes: vec![1, 2, 3] }).await?;
    scenario.run_traffic(Duration::from_secs(1)).await?;
    scenario.compare_replicas().await?;
    let (verdict, report) = scenario.finish(&EXPECTATION).await?;
    assert_passed(&verdict, &report)
}
