//! Tests the loss of a log tail that holds accepted messages.
//!
//! Two nodes accept messages while the third is down. Both are killed, and one loses the end of its
//! log. That node must not treat the loss as an incomplete write, so the shards must wait for the
//! node with the complete log.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};
use heliograph_chaos_tests::{
    checker::Expectation, cluster::ClusterOptions, history::Fault, scenario::Scenario,
    workload::WorkloadConfig,
};
use tokio::time::{Instant, sleep};

use crate::support::{assert_passed, wait_for_not_ready};

const EXPECTATION: Expectation =
    Expectation::three_nodes(Duration::from_secs(90), Duration::from_secs(30));
/// Time for which the two nodes with incomplete logs run without the third node. It exceeds the
/// maximum election timeout of 4 s. The simulation tests cover longer periods.
const ELECTION_WAIT: Duration = Duration::from_secs(6);

/// A function that destroys a file's content from a given offset onward.
type TailLoss = fn(&mut Vec<u8>, usize);

const TAIL_LOSSES: [(&str, TailLoss); 2] =
    [("cut", Vec::truncate), ("zeroed", |content, offset| content[offset..].fill(0))];

/// Destroys the last 40% of the data in the newest log segment.
fn destroy_log_tail(data_dir: &Path, loss: TailLoss) -> Result<()> {
    let files = fs::read_dir(data_dir.join("log"))?.map(|entry| entry.map(|entry| entry.path()));
    let files = files.collect::<Result<Vec<_>, _>>()?;
    let is_segment =
        |path: &&std::path::PathBuf| path.extension().is_some_and(|extension| extension == "log");
    let last =
        files.iter().filter(is_segment).max().context("the log directory has no segment files")?;
    let mut content = fs::read(last)?;
    let used =
        content.iter().rposition(|byte| *byte != 0).context("the newest log segment is empty")?;
    loss(&mut content, used * 6 / 10);
    fs::write(last, content)?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes over a minute; run by .ci/night"]
async fn nightly_node_with_truncated_log_forms_no_quorum_and_reseeds() -> Result<()> {
    let mut scenario =
        Scenario::start(ClusterOptions::three_nodes("log-end"), WorkloadConfig::light()).await?;
    for (name, loss) in TAIL_LOSSES {
        scenario.inject(Fault::Kill { nodes: vec![3] }).await?;
        scenario.run_traffic(Duration::from_secs(3)).await?;
        scenario.inject(Fault::Kill { nodes: vec![1, 2] }).await?;
        destroy_log_tail(&scenario.cluster.node(2)?.data_dir, loss)?;
        scenario.cluster.restart(&[2, 3])?;
        wait_for_not_ready(&scenario.cluster, 2, "corrupt")
            .await
            .inspect_err(|_| scenario.cluster.keep_logs())?;
        let accepted = scenario.workload.driver.accepted();
        sleep(ELECTION_WAIT).await;
        ensure!(
            scenario.workload.driver.accepted() == accepted,
            "{name}: messages were accepted without node 1"
        );
        let started = Instant::now();
        scenario.inject(Fault::Restart { nodes: vec![1] }).await?;
        for node in [2, 3] {
            scenario
                .cluster
                .wait_ready(node)
                .await
                .inspect_err(|_| scenario.cluster.keep_logs())?;
        }
        eprintln!("{name}: all nodes are ready {:.1?} after node 1 was started", started.elapsed());
    }
    scenario.workload.driver.start_recipients();
    scenario.run_traffic(Duration::from_secs(1)).await?;
    scenario.compare_replicas().await?;
    let (verdict, report) = scenario.finish(&EXPECTATION).await?;
    assert_passed(&verdict, &report)
}
