//! Kills nodes under traffic and checks that no accepted message is lost, order is preserved, and
//! traffic resumes.

use std::time::Duration;

use anyhow::{Result, ensure};
use heliograph_chaos_tests::{
    checker::Expectation, cluster::ClusterOptions, history::Fault, scenario::Scenario,
    workload::WorkloadConfig,
};

use crate::support::assert_passed;

/// Time for which traffic is observed after each fault.
const OBSERVATION_WINDOW: Duration = Duration::from_secs(5);

/// Longest outage that passes the test. The target is 2 s, but the limit leaves a wide margin for
/// machines that also run builds.
const MAX_OUTAGE: Duration = Duration::from_secs(10);

const EXPECTATION: Expectation = Expectation::three_nodes(OBSERVATION_WINDOW, MAX_OUTAGE);

fn kill(nodes: &[u16]) -> Fault {
    Fault::Kill { nodes: nodes.to_vec() }
}

fn restart(nodes: &[u16]) -> Fault {
    Fault::Restart { nodes: nodes.to_vec() }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn killing_any_node_loses_nothing_and_traffic_continues() -> Result<()> {
    let mut scenario =
        Scenario::start(ClusterOptions::three_nodes("kill-one"), WorkloadConfig::light()).await?;
    scenario.workload.driver.start_recipients();
    scenario.run_traffic(Duration::from_secs(2)).await?;
    // Kill and restart each node in turn. Every node leads some shards, so each kill causes
    // elections. After the first kill, the cluster depends on data that the restarted nodes
    // received while catching up.
    for node in [1, 2, 3] {
        scenario.inject(kill(&[node])).await?;
        scenario.run_traffic(OBSERVATION_WINDOW).await?;
        scenario.inject(restart(&[node])).await?;
        scenario.run_traffic(Duration::from_secs(2)).await?;
    }
    let (verdict, report) = scenario.finish(&EXPECTATION).await?;
    assert_passed(&verdict, &report)?;
    // The test injected 6 faults: 3 kills and 3 restarts. Check that the downtime was recorded for
    // each fault, and that the cluster always had a quorum.
    ensure!(verdict.downtimes.len() == 6, "{verdict}");
    ensure!(verdict.downtimes.iter().all(|outage| outage.quorum_available), "{verdict}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn messages_accepted_during_node_outage_survive_later_kills() -> Result<()> {
    // No recipient reads yet, so all accepted messages stay stored until the end.
    let mut scenario =
        Scenario::start(ClusterOptions::three_nodes("catch-up"), WorkloadConfig::light()).await?;
    scenario.inject(kill(&[1])).await?;
    scenario.run_traffic(OBSERVATION_WINDOW).await?;
    scenario.inject(restart(&[1])).await?;
    // Kill nodes 2 and 3 in turn. Each time, the restarted node 1 must form a quorum with the node
    // that remains.
    for node in [2, 3] {
        scenario.inject(kill(&[node])).await?;
        scenario.run_traffic(Duration::from_secs(3)).await?;
        scenario.inject(restart(&[node])).await?;
    }
    scenario.workload.driver.start_recipients();
    let (verdict, report) = scenario.finish(&EXPECTATION).await?;
    assert_passed(&verdict, &report)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn killing_all_nodes_at_once_loses_nothing() -> Result<()> {
    let mut scenario =
        Scenario::start(ClusterOptions::three_nodes("kill-all"), WorkloadConfig::light()).await?;
    // Availability is not required without a quorum, but traffic must resume once the quorum is
    // back.
    let expectation = Expectation { window: Duration::from_secs(60), ..EXPECTATION };
    // Kill all nodes twice: first while no recipient has read its messages, and then while the
    // recipients are reading.
    scenario.run_traffic(Duration::from_secs(3)).await?;
    for round in 0..2 {
        scenario.inject(kill(&[1, 2, 3])).await?;
        scenario.inject(restart(&[1, 2, 3])).await?;
        if round == 0 {
            scenario.workload.driver.start_recipients();
        }
        scenario.run_traffic(Duration::from_secs(3)).await?;
    }
    let (verdict, report) = scenario.finish(&expectation).await?;
    assert_passed(&verdict, &report)
}
