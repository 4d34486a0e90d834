//! Tests for nodes that restart on a slow disk.

use std::time::Duration;

use heliograph_testkit::eventually;
use tokio::time::timeout;

use crate::{
    simulate,
    support::cluster::{Cluster, TEST_TIMEOUT},
};

/// Delay added to each read of the Raft log. It is longer than the interval at which a node checks
/// which replicas it must start.
const LOG_READ_DELAY: Duration = Duration::from_millis(700);
/// Time for which the test watches the restarted node. In this time, the node checks several times
/// which replicas it must start.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(10);

/// Checks that a node starts a replica only once, even if opening the replica is slow. Two Raft
/// instances for one replica would respond to each other's requests and write to the same log.
#[test]
fn sim_slow_opening_replica_is_started_only_once() {
    simulate(41, async |seed| {
        let mut cluster = Cluster::start(seed).await;
        cluster.stop(0).await;
        cluster.log_read_delay = LOG_READ_DELAY;
        cluster.start_node(0).await;
        let failed = timeout(OBSERVATION_PERIOD, cluster.node(0).failed()).await;
        assert!(failed.is_err(), "the node failed: {failed:?}");
        eventually("the node is ready", TEST_TIMEOUT, async || {
            cluster.node(0).not_ready_reason().is_none()
        })
        .await;
    });
}
