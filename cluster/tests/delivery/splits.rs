//! Tests of message delivery while a shard is split.

use std::time::Duration;

use heliograph_cluster::CheckpointConfig;
use heliograph_cluster_api::{
    CloseReason, NewMessage, RelayError, RevokeScope,
    admin::{AdminCommand, BlobChunkRef},
    model::Priority,
};
use heliograph_testkit::eventually;
use heliograph_transport::NodeId;
use tokio::time::{Instant, sleep};

use crate::{
    seeds::seeds_or,
    simulate,
    support::{
        bulk_faults::BulkLaneFaults,
        cluster::{Cluster, NODES, TEST_TIMEOUT, deadline},
        device::{Device, WINDOW, by_id, ids},
    },
};

/// The longest time that a send may take during a split. The simulation's disks and network are
/// fast, so this measures the protocol's own delays.
const MAX_PAUSE: Duration = Duration::from_millis(300);

#[test]
#[ignore = "slow"]
fn split_keeps_connections_open_and_pauses_writes_briefly() {
    for seed in seeds_or(0..3) {
        simulate(seed, |seed| async move {
            let cluster = Cluster::start(seed).await;
            let alice = Device::register(&cluster, 0, "alice").await;
            let bob = cluster.register_in_upper_half("bob").await;
            let mut connection = bob.connect(&cluster, seed as usize % NODES, WINDOW).await;
            let parent = cluster.shard_of(&bob.id);
            let mut sent = Vec::new();
            let send = async {
                for number in 0..200 {
                    let (id, start) = (format!("m{number}"), Instant::now());
                    alice.send(&cluster, number % NODES, &bob, &id).await.unwrap();
                    assert!(start.elapsed() < MAX_PAUSE, "seed {seed}: {:?}", start.elapsed());
                    assert!(connection.read().is_empty(), "the connection should stay open");
                    let received: Vec<_> = connection.ids().into_iter().map(by_id).collect();
                    connection.session.acknowledge(&received[received.len().saturating_sub(8)..]);
                    for node in 0..NODES {
                        assert_eq!(cluster.node(node).not_ready_reason(), None, "seed {seed}");
                    }
                    sent.push(id);
                    sleep(Duration::from_millis(10)).await;
                }
            };
            let split = async {
                sleep(Duration::from_millis(200)).await;
                cluster.split(parent).await;
            };
            tokio::join!(biased; send, split);
            assert_ne!(cluster.shard_of(&bob.id), parent);
            connection.wait_for_messages(sent.len()).await;
            assert_eq!(connection.ids(), sent);
        });
    }
}

#[test]
fn message_sent_again_after_a_split_is_recognized_as_a_duplicate() {
    simulate(1, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = cluster.register_in_upper_half("bob").await;
        let seq = alice.send(&cluster, 0, &bob, "once").await.unwrap();
        assert_eq!(bob.acknowledge(&cluster, 1, &["once"]).await, 1);
        cluster.split(cluster.shard_of(&bob.id)).await;
        assert_eq!(alice.send(&cluster, 2, &bob, "once").await, Ok(seq));
        assert_eq!(alice.send(&cluster, 2, &bob, "next").await, Ok(seq + 1));
        assert_eq!(ids(&bob.receive(&cluster, 1, Duration::ZERO).await), ["next"]);
    });
}

#[test]
fn key_cached_before_a_split_stops_working_when_it_is_revoked() {
    simulate(1, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let bob = cluster.register_in_upper_half("bob").await;
        let mut connection = bob.connect(&cluster, 0, WINDOW).await;
        let principal = bob.authenticate(&cluster, 0).await.unwrap();
        for node in 0..NODES {
            bob.authenticate(&cluster, node).await.unwrap();
        }
        cluster.split(cluster.shard_of(&bob.id)).await;
        cluster.relay(1).revoke_keys(&principal, RevokeScope::AllKeys, deadline()).await.unwrap();
        for node in 0..NODES {
            assert_eq!(bob.authenticate(&cluster, node).await, Err(RelayError::Unauthenticated));
        }
        assert_eq!(connection.wait_for_close().await, CloseReason::KeyRevoked);
    });
}

/// A replica that is down during a split gets the parent's state as a snapshot that already lacks
/// the child's rows. It must then get the child's rows from the child's leader.
#[test]
#[ignore = "slow"]
fn replica_that_misses_a_split_receives_both_halves_as_snapshots() {
    simulate(1, |seed| async move {
        let snapshots = CheckpointConfig { snapshot_entries: 200, ..CheckpointConfig::default() };
        let mut cluster = Cluster::start_with(seed, snapshots, &BulkLaneFaults::default()).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = cluster.register_in_upper_half("bob").await;
        let parent = cluster.shard_of(&bob.id);
        alice.send(&cluster, 0, &bob, "before").await.unwrap();
        let leader = cluster.wait_for_leader(&bob.id).await;
        let (lagging, other) = ((leader + 1) % NODES, (leader + 2) % NODES);
        let admin = cluster.node(leader).admin();
        admin.execute(AdminCommand::Split { shard: parent.0 }, deadline()).await.unwrap();
        let commit_deadline = deadline();
        while cluster.node(leader).topology().unwrap().shard_count() == 4 {
            assert!(Instant::now() < commit_deadline, "the split should be committed");
            sleep(Duration::from_millis(1)).await;
        }
        cluster.crash(lagging);
        cluster.wait_for_splits().await;
        let carol = cluster.register_in_shard("carol", parent, leader).await;
        for number in 0..1600 {
            alice.send(&cluster, leader, &carol, &format!("m{number}")).await.unwrap();
        }
        eventually("the parent's log no longer has the split", TEST_TIMEOUT, async || {
            [leader, other].iter().all(|node| cluster.log_range(*node, &carol.id).0 > 50)
        })
        .await;
        cluster.start_node(lagging).await;
        cluster.wait_until_ready().await;
        for device in [&bob.id, &carol.id] {
            let shard = cluster.shard_of(device);
            let digest =
                |node| cluster.node(node).shards().get(shard).map(|it| it.digest().unwrap());
            eventually("the replicas agree", TEST_TIMEOUT, async || {
                digest(lagging) == digest(leader)
            })
            .await;
        }
        cluster.crash(leader);
        cluster.wait_for_leader(&bob.id).await;
        assert_eq!(ids(&bob.receive(&cluster, lagging, Duration::ZERO).await), ["before"]);
    });
}

#[test]
fn split_is_canceled_while_a_replica_is_unreachable() {
    simulate(1, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let leader = cluster.wait_for_leader(&bob.id).await;
        cluster.fabric.isolate(NodeId(u16::try_from((leader + 1) % NODES + 1).unwrap()));
        sleep(Duration::from_secs(5)).await;
        let (node, shard) = (cluster.node(leader), cluster.shard_of(&bob.id).0);
        node.admin().execute(AdminCommand::Split { shard }, deadline()).await.unwrap();
        sleep(Duration::from_secs(20)).await;
        let topology = node.topology().unwrap();
        assert_eq!((topology.shard_count(), topology.splitting()), (4, None));
    });
}

/// Copying a large shard takes minutes, so a brief outage of a replica must not discard that work.
#[test]
fn split_waits_for_a_replica_that_is_briefly_unreachable() {
    simulate(1, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let leader = cluster.wait_for_leader(&bob.id).await;
        cluster.fabric.isolate(NodeId(u16::try_from((leader + 1) % NODES + 1).unwrap()));
        sleep(Duration::from_secs(4)).await;
        let (node, shard) = (cluster.node(leader), cluster.shard_of(&bob.id).0);
        node.admin().execute(AdminCommand::Split { shard }, deadline()).await.unwrap();
        sleep(Duration::from_secs(4)).await;
        cluster.fabric.heal();
        sleep(Duration::from_secs(20)).await;
        let topology = node.topology().unwrap();
        assert_eq!((topology.shard_count(), topology.splitting()), (5, None));
    });
}

/// A backup downloads blobs long after it took its snapshots, and asks for them by their old shard.
#[test]
fn backup_finds_blob_that_later_splits_have_moved() {
    simulate(1, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let bob = cluster.register_in_upper_half("bob").await;
        let message = bob.message(&bob, "large", Priority::Normal);
        let message = NewMessage { content: vec![7; 100_000].into(), ..message };
        cluster.relay(0).send(message, deadline()).await.unwrap();
        sleep(Duration::from_secs(2)).await;
        let (group, blob, chunk) = cluster.blob_disk(0).files().into_keys().next().unwrap();
        let chunk = BlobChunkRef { group: group.0, blob: hex::encode(blob.0), chunk };
        let admin = cluster.node(0).admin();
        let before = admin.read_blob_chunk(chunk.clone(), deadline()).await.unwrap();
        cluster.split(cluster.shard_of(&bob.id)).await;
        cluster.split(cluster.shard_of(&bob.id)).await;
        eventually("the old shards have deleted the blob", TEST_TIMEOUT, async || {
            cluster.chunk_counts() == [1; NODES]
        })
        .await;
        assert!(before.len() > 100_000);
        assert!(admin.read_blob_chunk(chunk, deadline()).await.unwrap() == before);
    });
}
