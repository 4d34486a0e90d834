//! Tests for nodes that restart on a slow disk.

use std::time::Duration;

use tokio::time::timeout;

use crate::{
    simulate,
    support::cluster::{Cluster, eventually},
};

/// Delay of each log read. It is longer than the interval at which a node checks which replicas to
/// run.
const LOG_READ_DELAY: Duration = Duration::from_millis(700);
/// Time to observe the node, long enough for several replica checks.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(10);

/// Two Raft instances for one replica would respond in each other's place and write to the same
/// log.
#[test]
fn sim_slow_opening_replica_is_started_only_once() {
    simulate(41, async |seed| {
        let mut cluster = Cluster::start(seed).await;
        cluster.stop(0).await;
        cluster.log_read_delay = LOG_READ_DELAY;
        cluster.start_node(0).await;
        let failed = timeout(OBSERVATION_PERIOD, cluster.node(0).failed()).await;
        assert!(failed.is_err(), "the node failed: {failed:?}");
        eventually("the node is ready", || cluster.node(0).not_ready_reason().is_none()).await;
    });
}
