//! Tests for an old leader that still holds its lease, because its peer proxy has exited.

use std::time::Duration;

use heliograph_cluster_api::{
    AckItem, FetchOptions, RevokeScope,
    entities::{EntityId, Transaction},
    model::Priority,
};
use heliograph_testkit::secs;
use tokio::time::{Instant, sleep};

use crate::{
    entities::{LIST, increment},
    sim_node::node_id,
    simulate,
    support::{
        cluster::{Cluster, NODES, deadline},
        device::{Device, by_id},
    },
};

#[test]
fn sim_old_leader_with_lease_gives_no_outdated_response() {
    for seed in 0..4 {
        simulate(seed, |seed| async move {
            let cluster = Cluster::start(seed).await;
            let bob = Device::register(&cluster, 0, "bob").await;
            let old = cluster.wait_for_leader(&bob.id).await;
            bob.send(&cluster, old, &bob, "before").await.unwrap();
            cluster.fabric.exit_proxy(node_id(old));
            let seq = bob.send(&cluster, (old + 1) % NODES, &bob, "after").await.unwrap();
            let new_key = Device::register(&cluster, (old + 1) % NODES, "bob").await.key;
            // A group is an entity, so its reads take the same path as this one.
            let entity = EntityId::for_device(LIST, &bob.id);
            let writer = cluster.node((old + 1) % NODES).entities();
            writer
                .transact(&entity, writer.new_idempotency_key(), deadline(), increment)
                .await
                .unwrap();

            let shard = cluster.node(old).shards().get(cluster.shard_of(&bob.id)).unwrap();
            assert!(shard.fence().is_some(), "seed {seed}: the test needs the old lease");
            let (relay, deadline) = (cluster.relay(old), Instant::now() + secs(2));
            let fetch = FetchOptions { limit: 100, wait: Duration::ZERO, after: None };
            let reader = cluster.node(old).entities();
            let read = |rows: &mut Transaction<'_>| rows.get::<i64>("count");
            let (poll, by_id, by_seq, login, count) = tokio::join!(
                relay.receive(&bob.id, fetch, deadline),
                relay.acknowledge(&bob.id, vec![by_id("after")], deadline),
                relay.acknowledge(&bob.id, vec![AckItem::Seq(Priority::Normal, seq)], deadline),
                relay.authenticate(&new_key, deadline),
                reader.read(&entity, deadline, read),
            );
            assert!(count.is_err(), "seed {seed}: {count:?}");
            for error in [poll.err(), by_id.err(), by_seq.err(), login.err()] {
                assert!(error.is_some_and(|error| error.is_retryable()), "seed {seed}");
            }
        });
    }
}

#[test]
fn sim_old_leader_does_not_keep_a_revoked_key_in_its_cache() {
    simulate(1, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let old = cluster.wait_for_leader(&bob.id).await;
        let principal = bob.authenticate(&cluster, old).await.unwrap();
        cluster.fabric.exit_proxy(node_id(old));
        let relay = cluster.relay((old + 1) % NODES);
        relay.revoke_keys(&principal, RevokeScope::AllKeys, deadline()).await.unwrap();
        for _ in 0..2 {
            assert!(bob.authenticate(&cluster, old).await.is_err());
            sleep(secs(5)).await;
        }
    });
}
