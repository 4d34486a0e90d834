//! With traffic flowing, nodes are killed: nothing accepted is lost, order is kept, traffic goes
//! on.

use std::time::Duration;

use anyhow::{Result, ensure};
use heliograph_chaos_tests::{
    checker::Expectation, cluster::ClusterOptions, history::Fault, scenario::Scenario,
    workload::WorkloadConfig,
};

use crate::support::assert_passed;

/// How long after a fault traffic is watched.
const OBSERVATION_WINDOW: Duration = Duration::from_secs(5);

/// Traffic must go on within 2 s. That is what is reported; what fails the test is far more than
/// a machine shared with other builds adds to it, because what is tested here is that it goes on.
const MAX_OUTAGE: Duration = Duration::from_secs(10);

const EXPECTATION: Expectation = Expectation::three_nodes(OBSERVATION_WINDOW, MAX_OUTAGE);

fn kill(nodes: &[u16]) -> Fault {
    Fault::Kill { nodes: nodes.to_vec() }
}

fn restart(nodes: &[u16]) -> Fault {
    Fault::Restart { nodes: nodes.to_vec() }
}

#[tokio::test(flavor = "multi_thread")]
async fn killing_any_node_loses_nothing_and_traffic_continues() -> Result<()> {
    let mut scenario =
        Scenario::start(ClusterOptions::three_nodes("kill-one"), WorkloadConfig::light()).await?;
    scenario.workload.start_recipients();
    scenario.run_traffic(Duration::from_secs(2)).await?;
    // Each node leads some shards: each kill takes leaders away. After the first round every node
    // has been away and come back, and the cluster lives on what the returned ones caught up with.
    for node in [1, 2, 3] {
        scenario.inject(kill(&[node])).await?;
        scenario.run_traffic(OBSERVATION_WINDOW).await?;
        scenario.inject(restart(&[node])).await?;
        scenario.run_traffic(Duration::from_secs(2)).await?;
    }
    let (verdict, report) = scenario.finish(&EXPECTATION).await?;
    assert_passed(&verdict, &report)?;
    // One pause for each fault, each fault one that the cluster must bear.
    ensure!(verdict.downtimes.len() == 6, "{verdict}");
    ensure!(verdict.downtimes.iter().all(|outage| outage.quorum_available), "{verdict}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_accepted_during_node_outage_survive_later_kills() -> Result<()> {
    // Nobody reads: everything accepted stays where it is until the end.
    let mut scenario =
        Scenario::start(ClusterOptions::three_nodes("catch-up"), WorkloadConfig::light()).await?;
    scenario.inject(kill(&[1])).await?;
    scenario.run_traffic(OBSERVATION_WINDOW).await?;
    scenario.inject(restart(&[1])).await?;
    // Now node 1 and one other must do, whichever that is.
    for node in [2, 3] {
        scenario.inject(kill(&[node])).await?;
        scenario.run_traffic(Duration::from_secs(3)).await?;
        scenario.inject(restart(&[node])).await?;
    }
    scenario.workload.start_recipients();
    let (verdict, report) = scenario.finish(&EXPECTATION).await?;
    assert_passed(&verdict, &report)
}

#[tokio::test(flavor = "multi_thread")]
async fn killing_all_nodes_at_once_loses_nothing() -> Result<()> {
    let mut scenario =
        Scenario::start(ClusterOptions::three_nodes("kill-all"), WorkloadConfig::light()).await?;
    // Nothing is promised while there is no majority; what is asked is that it goes on afterwards.
    let expectation = Expectation { window: Duration::from_secs(60), ..EXPECTATION };
    // A backlog that nobody has read, and then live traffic.
    scenario.run_traffic(Duration::from_secs(3)).await?;
    for round in 0..2 {
        scenario.inject(kill(&[1, 2, 3])).await?;
        scenario.inject(restart(&[1, 2, 3])).await?;
        if round == 0 {
            scenario.workload.start_recipients();
        }
        scenario.run_traffic(Duration::from_secs(3)).await?;
    }
    let (verdict, report) = scenario.finish(&expectation).await?;
    assert_passed(&verdict, &report)
}
