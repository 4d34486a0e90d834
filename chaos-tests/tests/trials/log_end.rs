//! Two nodes accept while the third is away. Both are killed, and the end of one's log is lost. It must
//! not be taken for a write that never finished: the shards wait for the node that has everything.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};
use heliograph_chaos_tests::{
    checker::Expectation, cluster::Options, history::Fault, trial::Trial, workload::Config,
};
use tokio::time::{Instant, sleep};

use crate::support::{assert_good, says_why};

const EXPECTATION: Expectation =
    Expectation::of_three(Duration::from_secs(90), Duration::from_secs(30));
/// How long the nodes that lack something are left to themselves: longer than any election, which Raft
/// begins after 4 s at the latest. The simulation leaves them alone for longer.
const WAIT: Duration = Duration::from_secs(6);

/// What happens to a file from a place on.
type Loss = fn(&mut Vec<u8>, usize);

const LOSSES: [(&str, Loss); 2] =
    [("cut", Vec::truncate), ("zeroed", |content, at| content[at..].fill(0))];

/// Loses the newest file of the log from 60 % of what is written on.
fn lose_end(data: &Path, loss: Loss) -> Result<()> {
    let files = fs::read_dir(data.join("log"))?.map(|entry| entry.map(|entry| entry.path()));
    let files = files.collect::<Result<Vec<_>, _>>()?;
    let is_segment = |path: &&std::path::PathBuf| path.extension().is_some_and(|end| end == "log");
    let last = files.iter().filter(is_segment).max().context("a log has files")?;
    let mut content = fs::read(last)?;
    let used = content.iter().rposition(|byte| *byte != 0).context("it is written to")?;
    loss(&mut content, used * 6 / 10);
    fs::write(last, content)?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute or more: .ci/night runs it"]
async fn who_lost_the_end_of_its_log_decides_nothing_and_begins_anew() -> Result<()> {
    let mut trial = Trial::start(Options::three("log-end"), Config::modest()).await?;
    for (how, loss) in LOSSES {
        trial.inflict(Fault::Kill { nodes: vec![3] }).await?;
        trial.flow(Duration::from_secs(3)).await?;
        trial.inflict(Fault::Kill { nodes: vec![1, 2] }).await?;
        lose_end(&trial.cluster.node(2)?.data_dir, loss)?;
        trial.cluster.restart(&[2, 3])?;
        says_why(&trial.cluster, 2, "corrupt").await.inspect_err(|_| trial.cluster.keep_logs())?;
        let accepted = trial.workload.accepted();
        sleep(WAIT).await;
        ensure!(trial.workload.accepted() == accepted, "{how}: accepted without node 1");
        let began = Instant::now();
        trial.inflict(Fault::Restart { nodes: vec![1] }).await?;
        for node in [2, 3] {
            trial.cluster.ready(node).await.inspect_err(|_| trial.cluster.keep_logs())?;
        }
        eprintln!("{how}: all are ready {:.1?} after node 1 was started", began.elapsed());
    }
    trial.workload.start_reading();
    trial.flow(Duration::from_secs(1)).await?;
    trial.compare_replicas().await?;
    let (verdict, report) = trial.judge(&EXPECTATION).await?;
    assert_good(&verdict, &report)
}
