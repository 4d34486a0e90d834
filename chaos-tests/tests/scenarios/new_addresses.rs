//! Restarts nodes at new peer addresses under traffic.

use std::time::Duration;

use anyhow::Result;
use heliograph_chaos_tests::{
    checker::Expectation, cluster::ClusterOptions, history::Fault, scenario::Scenario,
    workload::WorkloadConfig,
};

use crate::support::assert_passed;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn cluster_recovers_after_one_node_and_then_all_nodes_get_new_addresses() -> Result<()> {
    let options = ClusterOptions::three_nodes("new-addresses");
    let mut scenario = Scenario::start(options, WorkloadConfig::light()).await?;
    scenario.workload.driver.start_recipients();
    for nodes in [vec![3], vec![1, 2, 3]] {
        scenario.inject(Fault::NewAddresses { nodes: nodes.clone() }).await?;
        scenario.inject(Fault::Restart { nodes }).await?;
        scenario.cluster.wait_healthy(Duration::from_secs(60)).await?;
        scenario.run_traffic(Duration::from_secs(1)).await?;
    }
    let limit = Duration::from_secs(60);
    let (verdict, report) = scenario.finish(&Expectation::three_nodes(limit, limit)).await?;
    assert_passed(&verdict, &report)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn nodes_with_wrong_stored_addresses_find_each_other_through_the_seeds() -> Result<()> {
    let mut scenario =
        Scenario::start(ClusterOptions::three_nodes("wrong-addresses"), WorkloadConfig::light())
            .await?;
    scenario.inject(Fault::NewAddresses { nodes: vec![2, 3] }).await?;
    for node in [2, 3] {
        let path = &scenario.cluster.node(node)?.config;
        let mut config: toml::Table = std::fs::read_to_string(path)?.parse()?;
        config["node"]["address"] = format!("127.0.0.1:{node}").into();
        std::fs::write(path, config.to_string())?;
    }
    scenario.inject(Fault::Restart { nodes: vec![2, 3] }).await?;
    // After its restart, node 3 reaches a leader at once, and has no other reason to ask the seeds.
    for _ in 0..2 {
        scenario.cluster.wait_healthy(Duration::from_secs(60)).await?;
        scenario.inject(Fault::Stop { node: 3 }).await?;
        scenario.inject(Fault::Restart { nodes: vec![3] }).await?;
    }
    scenario.cluster.wait_healthy(Duration::from_secs(60)).await?;
    scenario.cluster.stop().await
}
