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
