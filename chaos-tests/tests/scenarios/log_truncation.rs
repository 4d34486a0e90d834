//! Two nodes accept while the third is away. Both are killed, and the end of one's log is lost. It must
//! not be taken for a write that never finished: the shards wait for the node that has everything.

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
/// How long the nodes that lack something are left to themselves: longer than any election, which Raft
/// begins after 4 s at the latest. The simulation leaves them alone for longer.
const ELECTION_WAIT: Duration = Duration::from_secs(6);

/// What happens to a file from a place on.
type TailLoss = fn(&mut Vec<u8>, usize);

const TAIL_LOSSES: [(&str, TailLoss); 2] =
    [("cut", Vec::truncate), ("zeroed", |content, offset| content[offset..].fill(0))];

/// Loses the newest file of the log from 60 % of what is written on.
fn destroy_log_tail(data_dir: &Path, loss: TailLoss) -> Result<()> {
    let files = fs::read_dir(data_dir.join("log"))?.map(|entry| entry.map(|entry| entry.path()));
    let files = files.collect::<Result<Vec<_>, _>>()?;
    let is_segment =
        |path: &&std::path::PathBuf| path.extension().is_some_and(|extension| extension == "log");
    let last = files.iter().filter(is_segment).max().context("a log has files")?;
    let mut content = fs::read(last)?;
    let used = content.iter().rposition(|byte| *byte != 0).context("it is written to")?;
    loss(&mut content, used * 6 / 10);
    fs::write(last, content)?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute or more: .ci/night runs it"]
async fn node_with_truncated_log_forms_no_quorum_and_reseeds() -> Result<()> {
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
        let accepted = scenario.workload.accepted();
        sleep(ELECTION_WAIT).await;
        ensure!(scenario.workload.accepted() == accepted, "{name}: accepted without node 1");
        let started = Instant::now();
        scenario.inject(Fault::Restart { nodes: vec![1] }).await?;
        for node in [2, 3] {
            scenario
                .cluster
                .wait_ready(node)
                .await
                .inspect_err(|_| scenario.cluster.keep_logs())?;
        }
        eprintln!("{name}: all are ready {:.1?} after node 1 was started", started.elapsed());
    }
    scenario.workload.start_recipients();
    scenario.run_traffic(Duration::from_secs(1)).await?;
    scenario.compare_replicas().await?;
    let (verdict, report) = scenario.finish(&EXPECTATION).await?;
    assert_passed(&verdict, &report)
}
