//! Tests a disk that stops completing writes without returning an error, as after `fsfreeze`.

use std::{fs, process::Stdio, time::Duration};

use anyhow::{Context as _, Result, ensure};
use heliograph_chaos_tests::cluster::{ClusterOptions, LocalCluster};
use heliograph_testkit::eventually;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Command,
    time::timeout,
};

use crate::support::{read_metric, wait_for_not_ready};

/// Timeout for each step, far longer than any step should take.
const TIMEOUT: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn drain_waits_until_stalled_disk_recovers() -> Result<()> {
    let mut cluster =
        LocalCluster::start(ClusterOptions::three_nodes_with_faulty_disks("stall", 1)).await?;
    cluster.wait_healthy(TIMEOUT).await?;

    // Block all writes to node 1's disk. No client sends messages, so only the node's periodic disk
    // check can notice the problem.
    cluster.disk(1)?.set_rules("modify * stall")?;
    wait_for_not_ready(&cluster, 1, "the disk is stalled").await?;
    eventually("the stalled node gives up its leaderships", TIMEOUT, async || {
        // The stalled node must respond to the status request itself.
        let status = cluster.status().await.unwrap();
        assert!(status.reported_by == 1 && status.health != "healthy", "{status:?}");
        let is_done = status.health == "degraded" && status.nodes[0].leader_count == 0;
        if is_done { Ok(()) } else { Err(status) }
    })
    .await;
    ensure!(read_metric(&cluster, 1, "heliograph_cluster_alarms", "disk-stalled").await? == 1.0);
    ensure!(fs::read_to_string(&cluster.node(1)?.log)?.contains("kind=disk-stalled"));

    let mut drain = Command::from(cluster.cluster_command(&["drain", "2", "--wait"])?);
    let mut drain =
        drain.stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true).spawn()?;
    let mut lines = BufReader::new(drain.stderr.take().context("stderr is piped")?).lines();
    let line = timeout(TIMEOUT, lines.next_line()).await??.context("the drain did not wait")?;
    ensure!(line.contains("node 2 cannot be stopped yet"), "{line}");
    ensure!(line.contains("On node 1, the disk is stalled."), "{line}");
    ensure!(drain.try_wait()?.is_none(), "the drain ended during the stall");

    cluster.disk(1)?.set_rules("")?;
    ensure!(timeout(TIMEOUT, drain.wait()).await??.success());
    cluster.wait_ready(1).await?;
    ensure!(read_metric(&cluster, 1, "heliograph_cluster_alarms", "disk-stalled").await? == 0.0);
    cluster.stop().await
}
