//! Restarts one node with another value for a key that all nodes must share.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use heliograph_chaos_tests::cluster::{ClusterOptions, LocalCluster};
use heliograph_testkit::eventually;

use crate::support::read_metric;

/// Timeout for each step, far longer than any step takes on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn node_with_another_shared_value_raises_an_alarm_on_its_peers() -> Result<()> {
    let mut cluster = LocalCluster::start(ClusterOptions::three_nodes("shared-config")).await?;
    let path = cluster.node(3)?.config.clone();
    let original = fs::read_to_string(&path)?;
    for (extra, expected) in [("[operator]\nname = 'other'\n", 1), ("", 0)] {
        cluster.stop_node(3).await?;
        fs::write(&path, format!("{original}{extra}"))?;
        cluster.restart(&[3])?;
        cluster.wait_ready(3).await?;
        eventually("node 1 compares its values with those of node 3", TIMEOUT, async || {
            let count = read_metric(&cluster, 1, "heliograph_node_config_drift", "operator.name");
            count.await.is_ok_and(|count| count.total_cmp(&expected.into()).is_eq())
        })
        .await;
        ensure!(expected == 0 || cluster.status().await?.health != "healthy");
    }
    cluster.wait_healthy(TIMEOUT).await?;
    cluster.stop().await
}
