//! Tests for a follower that stays connected, but cannot keep up with the writes.

use heliograph_cluster::CheckpointConfig;
use heliograph_cluster_api::{admin::ClusterHealth, model::Priority};
use heliograph_testkit::secs;
use tokio::time::sleep;

use crate::{
    sim_node::node_id,
    simulate,
    support::{
        bulk_faults::BulkLaneFaults,
        cluster::{Cluster, NODES, deadline},
        device::Device,
    },
};

#[test]
fn sim_lagging_follower_is_unhealthy_and_not_ready_until_it_catches_up() {
    simulate(3, |seed| async move {
        let faults = BulkLaneFaults::default();
        let cluster = Cluster::start_with(seed, CheckpointConfig::default(), &faults).await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let leader = cluster.wait_for_leader(&bob.id).await;
        let slow = (leader + 1) % NODES;
        let observe = async || {
            let status = cluster.node(leader).admin().status(deadline()).await.unwrap();
            let is_unready =
                |node: &usize| cluster.relay(*node).status().not_ready_reason.is_some();
            (status.health, Vec::from_iter((0..NODES).filter(is_unready)))
        };
        sleep(secs(5)).await;
        assert_eq!(observe().await, (ClusterHealth::Healthy, vec![]));

        faults.set_slow_node(Some(node_id(slow)));
        let mut message = bob.message(&bob, "large", Priority::Normal);
        message.content = vec![7; 4096].into();
        cluster.relay(leader).send(message, deadline()).await.unwrap();
        sleep(secs(5)).await;
        assert_eq!(observe().await, (ClusterHealth::Degraded, vec![slow]));

        faults.set_slow_node(None);
        sleep(secs(15)).await;
        assert_eq!(observe().await, (ClusterHealth::Healthy, vec![]));
    });
}

#[test]
fn sim_restarted_follower_is_catching_up_until_it_has_the_entries_that_it_missed() {
    check_catch_up(4 << 10);
}

/// The leader sends an empty probe before a large append.
#[test]
fn sim_probe_does_not_end_the_catch_up_of_a_restarted_follower() {
    check_catch_up(24 << 10);
}

fn check_catch_up(message_bytes: usize) {
    simulate(4, |seed| async move {
        let faults = BulkLaneFaults::default();
        let mut cluster = Cluster::start_with(seed, CheckpointConfig::default(), &faults).await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let leader = cluster.wait_for_leader(&bob.id).await;
        let slow = (leader + 1) % NODES;
        cluster.stop(slow).await;
        let mut message = bob.message(&bob, "large", Priority::Normal);
        message.content = vec![7; message_bytes].into();
        cluster.relay(leader).send(message, deadline()).await.unwrap();
        // A restarted leader no longer knows where the follower's log ends.
        cluster.stop(leader).await;
        cluster.start_node(leader).await;
        let leader = cluster.wait_for_leader(&bob.id).await;

        faults.set_slow_node(Some(node_id(slow)));
        cluster.start_node(slow).await;
        let group_id = u32::from(cluster.shard_of(&bob.id).0) + 1;
        let problems = async || {
            let status = cluster.node(leader).admin().status(deadline()).await.unwrap();
            let group = status.groups.into_iter().find(|group| group.id == group_id).unwrap();
            Vec::from_iter(group.unhealthy.into_iter().map(|replica| replica.reason))
        };
        sleep(secs(5)).await;
        assert_eq!(problems().await, ["a replica is catching up with its leader"]);

        faults.set_slow_node(None);
        sleep(secs(15)).await;
        assert_eq!(problems().await, Vec::<String>::new());
    });
}
