//! Checks that a flood of long polls does not block Raft or other clients.

use std::time::Duration;

use heliograph_cluster_api::FetchOptions;
use tokio::{task::JoinSet, time::Instant};

use crate::{
    simulate,
    support::{
        cluster::{Cluster, NODES},
        device::{Device, ids},
    },
};

/// Number of concurrent long-poll requests that the test sends to one node. It is more than a node
/// allows.
const LONG_POLLS: usize = 17_000;

#[test]
#[ignore = "slow"]
fn sim_excess_long_polls_block_neither_raft_nor_other_clients() {
    simulate(70, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let mut by_leader: [Option<Device>; NODES] = Default::default();
        for number in 0..100 {
            let device = Device::register(&cluster, 0, &format!("device {number}")).await;
            let leader = cluster.wait_for_leader(&device.id).await;
            by_leader[leader].get_or_insert(device);
        }
        let [local, remote @ ..] =
            by_leader.map(|device| device.expect("each node should lead at least one shard"));
        let fetch = FetchOptions { limit: 1, wait: Duration::from_secs(60), after: None };
        let deadline = Instant::now() + Duration::from_secs(70);
        let mut polls = JoinSet::new();
        for number in 0..LONG_POLLS {
            let (relay, device) = (cluster.relay(0), remote[number % remote.len()].id.clone());
            polls.spawn(async move { relay.receive(&device, fetch, deadline).await });
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(
            local.send(&cluster, 0, &local, "first").await,
            Ok(1),
            "the message should still replicate to a quorum"
        );
        local.acknowledge(&cluster, 0, &["first"]).await;
        let (received, sent) = tokio::join!(
            local.receive(&cluster, 0, Duration::from_secs(30)),
            local.send(&cluster, 0, &local, "second"),
        );
        assert_eq!((ids(&received), sent), (vec!["second".to_owned()], Ok(2)));
    });
}
