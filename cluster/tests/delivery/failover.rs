//! Tests for message delivery during node crashes and network partitions.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use heliograph_cluster_api::{CloseReason, RelayError, RevokeScope, model::Priority};
use heliograph_testkit::{eventually, secs};
use heliograph_transport::NodeId;
use tokio::time::Instant;

use crate::{
    sim_node::node_id,
    simulate,
    support::{
        cluster::{Cluster, NODES, TEST_TIMEOUT, deadline},
        device::{Connection, Device, WINDOW, by_id},
    },
};

/// Sends a message, retrying until it is accepted.
async fn send_with_retry(cluster: &Cluster, node: usize, alice: &Device, bob: &Device, id: &str) {
    let wait_deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let message = alice.message(bob, id, Priority::Normal);
        let attempt_deadline = Instant::now() + Duration::from_secs(5);
        match cluster.relay(node).send(message, attempt_deadline).await {
            Ok(_) => return,
            Err(error) => {
                assert!(error.is_retryable() && Instant::now() < wait_deadline, "{error}")
            }
        }
    }
}

fn is_ascending(connection: &Connection) -> bool {
    connection.received.windows(2).all(|pair| pair[0].seq < pair[1].seq)
}

#[test]
#[ignore = "slow"]
fn sim_leader_crash_during_delivery_causes_no_loss_or_duplicates() {
    for seed in 20..30 {
        simulate(seed, |seed| async move {
            let mut cluster = Cluster::start(seed).await;
            let alice = Device::register(&cluster, 0, "alice").await;
            let bob = Device::register(&cluster, 0, "bob").await;
            let leader = cluster.wait_for_leader(&bob.id).await;
            let (sender_node, recipient_node) = ((leader + 1) % NODES, (leader + 2) % NODES);
            let mut connection = bob.connect(&cluster, recipient_node, WINDOW).await;
            for number in 0..30 {
                send_with_retry(&cluster, sender_node, &alice, &bob, &format!("m{number}")).await;
                connection.read();
                if number % 3 == 0 {
                    let received: Vec<_> = connection.ids().iter().map(|id| by_id(id)).collect();
                    connection.session.acknowledge(&received);
                }
                if number == 15 {
                    cluster.crash(leader);
                }
            }
            connection.wait_for_messages(30).await;
            assert!(is_ascending(&connection), "seed {seed}: {:?}", connection.ids());
            let all: Vec<_> = connection.ids().iter().map(|id| by_id(id)).collect();
            connection.session.acknowledge(&all);
            wait_until_empty(&cluster, recipient_node, &bob).await;
            assert_eq!(connection.received.len(), 30, "seed {seed}");
        });
    }
}

async fn wait_until_empty(cluster: &Cluster, node: usize, device: &Device) {
    eventually("acknowledged messages are deleted", secs(30), async || {
        device.receive(cluster, node, Duration::ZERO).await.is_empty()
    })
    .await;
}

#[test]
fn sim_traffic_resumes_within_two_seconds_of_leader_crash() {
    for seed in 40..50 {
        simulate(seed, |seed| async move {
            let mut cluster = Cluster::start(seed).await;
            let alice = Device::register(&cluster, 0, "alice").await;
            let bob = Device::register(&cluster, 0, "bob").await;
            let leader = cluster.wait_for_leader(&bob.id).await;
            let (sender_node, recipient_node) = ((leader + 1) % NODES, (leader + 2) % NODES);
            let mut connection = bob.connect(&cluster, recipient_node, WINDOW).await;
            send_with_retry(&cluster, sender_node, &alice, &bob, "before").await;
            connection.wait_for_messages(1).await;
            let started = Instant::now();
            cluster.crash(leader);
            send_with_retry(&cluster, sender_node, &alice, &bob, "after").await;
            connection.wait_for_messages(2).await;
            let gap = started.elapsed();
            assert!(gap < Duration::from_secs(2), "seed {seed}: {gap:?}");
        });
    }
}

#[test]
fn sim_traffic_resumes_within_two_seconds_of_leader_partition() {
    for seed in 50..60 {
        simulate(seed, |seed| async move {
            let cluster = Cluster::start(seed).await;
            let alice = Device::register(&cluster, 0, "alice").await;
            let bob = Device::register(&cluster, 0, "bob").await;
            let leader = cluster.wait_for_leader(&bob.id).await;
            let sender_node = (leader + 1) % NODES;
            send_with_retry(&cluster, sender_node, &alice, &bob, "before").await;
            cluster.fabric.isolate(NodeId(leader as u16 + 1));
            let started = Instant::now();
            // The leader is now unreachable, but sending must succeed on the first attempt. The
            // sender's node keeps the request waiting until a new leader is elected.
            let message = alice.message(&bob, "after", Priority::Normal);
            cluster.relay(sender_node).send(message, deadline()).await.unwrap();
            // Authentication must also keep working. The sender's node caches the API key with the
            // permission of a shard leader, and that leader may be the node that is now
            // unreachable.
            alice.authenticate(&cluster, sender_node).await.unwrap();
            let gap = started.elapsed();
            assert!(gap < Duration::from_secs(2), "seed {seed}: {gap:?}");
        });
    }
}

#[test]
#[ignore = "slow"]
fn sim_connection_survives_repeated_partitions() {
    for seed in 60..70 {
        simulate(seed, |seed| async move {
            let cluster = Cluster::start(seed).await;
            let alice = Device::register(&cluster, 0, "alice").await;
            let bob = Device::register(&cluster, 0, "bob").await;
            let leader = cluster.wait_for_leader(&bob.id).await;
            let recipient_node = (leader + 1) % NODES;
            let node = |index: usize| NodeId(u16::try_from(index + 1).unwrap());
            let mut connection = bob.connect(&cluster, recipient_node, WINDOW).await;
            for number in 0..40 {
                send_with_retry(&cluster, leader, &alice, &bob, &format!("m{number}")).await;
                match number {
                    5 | 25 => cluster.fabric.partition(node(leader), node(recipient_node)),
                    15 => cluster.fabric.partition_one_way(node(leader), node(recipient_node)),
                    10 | 20 | 30 => cluster.fabric.heal(),
                    _ => {}
                }
                let delay = Duration::from_millis(seed * number % 170);
                tokio::time::sleep(delay).await;
                connection.read();
            }
            connection.wait_for_messages(40).await;
            assert!(is_ascending(&connection), "seed {seed}: {:?}", connection.ids());
        });
    }
}

#[test]
fn sim_restarted_node_serves_peers_and_devices_again() {
    simulate(80, |seed| async move {
        let mut cluster = Cluster::start(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        for node in 0..NODES {
            let mut first = bob.connect(&cluster, node, WINDOW).await;
            let other = (node + 1) % NODES;
            send_with_retry(&cluster, other, &alice, &bob, &format!("before-{node}")).await;
            first.wait_for_messages(1).await;
            cluster.crash(node);
            drop(first);
            let mut second = bob.connect_with_retry(&cluster, other).await;
            second.wait_for_messages(1).await;
            second.session.acknowledge(&[by_id(&format!("before-{node}"))]);
            cluster.start_node(node).await;
            cluster.wait_until_ready().await;
            send_with_retry(&cluster, node, &alice, &bob, &format!("after-{node}")).await;
            second.wait_for_messages(2).await;
            second.session.acknowledge(&[by_id(&format!("after-{node}"))]);
            drop(second);
            wait_until_empty(&cluster, node, &bob).await;
        }
    });
}

#[test]
fn sim_graceful_shutdown_closes_connections_and_transfers_leadership() {
    simulate(81, |seed| async move {
        let mut cluster = Cluster::start(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let leader = cluster.wait_for_leader(&bob.id).await;
        let other = (leader + 1) % NODES;
        let mut first = bob.connect(&cluster, leader, WINDOW).await;
        let mut second = bob.connect(&cluster, other, WINDOW).await;
        send_with_retry(&cluster, other, &alice, &bob, "before").await;
        second.wait_for_messages(1).await;
        cluster.stop(leader).await;
        assert_eq!(first.wait_for_close().await, CloseReason::NodeRestarting);
        send_with_retry(&cluster, other, &alice, &bob, "after").await;
        second.wait_for_messages(2).await;
        assert_eq!(second.ids(), ["before", "after"]);
    });
}

#[test]
fn sim_partitioned_node_does_not_accept_revoked_key() {
    /// Enough for a commit, but shorter than the rest of the isolated node's lease.
    const FIRST_TRY: Duration = Duration::from_millis(200);
    for seed in 90..98 {
        simulate(seed, |seed| async move {
            let cluster = Cluster::start(seed).await;
            let bob = Device::register(&cluster, 0, "bob").await;
            let leader = cluster.wait_for_leader(&bob.id).await;
            let isolated = (leader + 1) % NODES;
            let mut connection = bob.connect(&cluster, isolated, WINDOW).await;
            // Wait until Bob's node has cached his API key, which the leader permits for a limited
            // time. By then, Bob's connection is also subscribed to his mailbox.
            tokio::time::sleep(Duration::from_secs(5)).await;
            let principal = bob.authenticate(&cluster, isolated).await.unwrap();
            cluster.fabric.isolate(NodeId(u16::try_from(isolated + 1).unwrap()));
            let started = Instant::now();
            let relay = cluster.relay(leader);
            if seed < 95 {
                relay.revoke_keys(&principal, RevokeScope::ThisKey, deadline()).await.unwrap();
            } else {
                // The first attempt revokes the key and times out, so the retry must wait.
                let reassign =
                    relay.reassign_device(&bob.id, [9; 32], u64::MAX, started + FIRST_TRY);
                assert_eq!(reassign.await, Err(RelayError::Unavailable), "seed {seed}");
                assert_eq!(relay.reserve_device(&bob.id, [9; 32], deadline()).await, Ok(false));
            }
            assert!(started.elapsed() < Duration::from_secs(3), "{:?}", started.elapsed());
            let short_deadline = Instant::now() + Duration::from_millis(200);
            let result = cluster.relay(isolated).authenticate(&bob.key, short_deadline).await;
            assert_eq!(
                result,
                Err(RelayError::Unavailable),
                "seed {seed}: the isolated node should be unable to verify the API key"
            );
            cluster.fabric.heal();
            assert_eq!(connection.wait_for_close().await, CloseReason::KeyRevoked);
            let mut result = Ok(principal);
            while result != Err(RelayError::Unauthenticated) {
                result = bob.authenticate(&cluster, isolated).await;
            }
        });
    }
}

#[test]
fn sim_session_stops_sending_if_its_node_misses_the_revocation() {
    simulate(98, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let mallory = Device::register(&cluster, 0, "mallory").await;
        // Let the leaders spread over the nodes.
        tokio::time::sleep(secs(30)).await;
        let leader = cluster.wait_for_leader(&mallory.id).await;
        let mut elsewhere = None;
        for number in 0..32 {
            let device = Device::register(&cluster, 0, &format!("bob-{number}")).await;
            if cluster.wait_for_leader(&device.id).await != leader {
                elsewhere = Some(device);
                break;
            }
        }
        let bob = elsewhere.expect("another node should lead a shard");
        let node = cluster.wait_for_leader(&bob.id).await;
        let principal = mallory.authenticate(&cluster, node).await.unwrap();
        let mut revoked = mallory.connect(&cluster, node, WINDOW).await;
        let unaffected = bob.connect(&cluster, node, WINDOW).await;
        let send = |connection: &Connection, sender: &Device, id: &str| {
            let message = sender.message(&bob, id, Priority::Normal);
            Arc::clone(&connection.session).send(message, deadline())
        };
        tokio::time::sleep(secs(20)).await;

        cluster.fabric.partition(node_id(node), node_id(leader));
        tokio::time::sleep(secs(5)).await;
        send(&revoked, &mallory, "short-outage").await.unwrap();
        let relay = cluster.relay(leader);
        relay.revoke_keys(&principal, RevokeScope::ThisKey, deadline()).await.unwrap();
        tokio::time::sleep(secs(12)).await;
        let result = send(&revoked, &mallory, "revoked").await;
        // The node learns of the revocation if the shard's leader has changed.
        assert!(
            matches!(result, Err(RelayError::Unavailable | RelayError::Unauthenticated)),
            "{result:?}"
        );
        send(&unaffected, &bob, "unaffected").await.unwrap();

        cluster.fabric.heal();
        assert_eq!(revoked.wait_for_close().await, CloseReason::KeyRevoked);
    });
}

#[test]
fn sim_sends_fail_without_quorum_and_succeed_after_recovery() {
    simulate(100, |seed| async move {
        let mut cluster = Cluster::start(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let mut connection = bob.connect(&cluster, 0, WINDOW).await;
        send_with_retry(&cluster, 0, &alice, &bob, "before").await;
        connection.wait_for_messages(1).await;
        cluster.crash(1);
        cluster.crash(2);
        let started = Instant::now();
        let send_deadline = started + Duration::from_secs(4);
        let message = alice.message(&bob, "during", Priority::Normal);
        let result = cluster.relay(0).send(message, send_deadline).await;
        assert_eq!(result, Err(RelayError::Unavailable));
        assert!(
            started.elapsed() < Duration::from_millis(4100),
            "the send should fail at its deadline"
        );
        eventually(
            "the node without a quorum reports that it is not ready",
            TEST_TIMEOUT,
            async || {
                cluster.node(0).not_ready_reason().is_some_and(|reason| reason.contains("leaders"))
            },
        )
        .await;
        assert!(
            started.elapsed() < Duration::from_secs(8),
            "the node should report not ready within 8 s"
        );
        cluster.start_node(1).await;
        cluster.start_node(2).await;
        cluster.wait_until_ready().await;
        send_with_retry(&cluster, 0, &alice, &bob, "during").await;
        connection.wait_for_messages(2).await;
        let seqs: BTreeSet<_> = connection.received.iter().map(|message| message.seq).collect();
        assert_eq!(seqs.len(), 2);
        eventually(
            "the connection has no pending close or other notice",
            TEST_TIMEOUT,
            async || connection.read().is_empty(),
        )
        .await;
    });
}

#[test]
fn sim_isolated_leader_of_all_shards_reports_not_ready() {
    simulate(101, |seed| async move {
        let mut cluster = Cluster::start(seed).await;
        for other in [1, 2] {
            cluster.node(other).drain(Duration::from_secs(5)).await;
        }
        assert_eq!(cluster.count_led_by(NodeId(2)) + cluster.count_led_by(NodeId(3)), 0);
        cluster.crash(1);
        cluster.crash(2);
        eventually("the isolated leader reports that it is not ready", TEST_TIMEOUT, async || {
            cluster.node(0).not_ready_reason().is_some_and(|reason| reason.contains("leaders"))
        })
        .await;
    });
}
