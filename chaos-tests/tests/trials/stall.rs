//! A disk that stops completing writes without returning an error, as after `fsfreeze`.

use std::{fs, process::Stdio, time::Duration};

use anyhow::{Context as _, Result, ensure};
use heliograph_chaos_tests::cluster::{LocalCluster, Options};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Command,
    time::{Instant, sleep, timeout},
};

use crate::support::{metric, says_why};

/// Far longer than any step takes.
const DEADLINE: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread")]
async fn drain_waits_until_a_stalled_disk_recovers() -> Result<()> {
    let mut cluster = LocalCluster::start(Options::three_faulty("stall", 1)).await?;
    cluster.whole(DEADLINE).await?;

    // There is no traffic, so only the watchdog can notice the stall.
    cluster.disk(1)?.fail("modify * stall")?;
    says_why(&cluster, 1, "the disk is stalled").await?;
    let until = Instant::now() + DEADLINE;
    loop {
        // The stalled node responds to this request itself.
        let standing = cluster.standing().await?;
        ensure!(standing.answered_by == 1 && standing.health != "healthy", "{standing:?}");
        if standing.health == "degraded" && standing.nodes[0].leads == 0 {
            break;
        }
        ensure!(Instant::now() < until, "the stalled node was not replaced: {standing:?}");
        sleep(Duration::from_millis(250)).await;
    }
    ensure!(metric(&cluster, 1, "heliograph_cluster_alarms", "disk-stalled").await? == 1.0);
    ensure!(fs::read_to_string(&cluster.node(1)?.log)?.contains("kind=disk-stalled"));

    let mut drain = Command::from(cluster.cluster_command(&["drain", "2", "--wait"])?);
    let mut drain =
        drain.stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true).spawn()?;
    let mut lines = BufReader::new(drain.stderr.take().context("stderr is piped")?).lines();
    let line = timeout(DEADLINE, lines.next_line()).await??.context("the drain did not wait")?;
    ensure!(line.contains("node 2 cannot be stopped yet"), "{line}");
    ensure!(line.contains("On node 1, the disk is stalled."), "{line}");
    ensure!(drain.try_wait()?.is_none(), "the drain ended during the stall");

    cluster.disk(1)?.fail("")?;
    ensure!(timeout(DEADLINE, drain.wait()).await??.success());
    cluster.ready(1).await?;
    ensure!(metric(&cluster, 1, "heliograph_cluster_alarms", "disk-stalled").await? == 0.0);
    cluster.stop().await
}
