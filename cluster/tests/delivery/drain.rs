//! Tests for draining a node, which prepares the node to stop. Other nodes take over the Raft
//! groups that it leads. Its clients reconnect to other nodes with single-use tokens, called
//! tickets.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::{
    CloseReason, Principal, PushSink, RelayError, RelayHealth, ResumeHint, RevokeScope,
    admin::ClusterHealth, model::Priority,
};
use heliograph_testkit::{eventually, secs};
use heliograph_transport::NodeId;

use crate::{
    seeds::seeds_or,
    simulate,
    support::{
        cluster::{Cluster, NODES, TEST_TIMEOUT, deadline},
        device::{Connection, Device, PushQueue, WINDOW, ids},
    },
};

/// Time to wait for leaderships to move between nodes. It is longer than 3 rounds of leader
/// balancing.
const REBALANCE_WAIT: Duration = Duration::from_secs(20);

fn connect(cluster: &Cluster, node: usize, bob: &Principal, received: &[u64]) -> Connection {
    let queue = Arc::new(PushQueue::new(usize::MAX));
    let sink = Arc::clone(&queue) as Arc<dyn PushSink>;
    let received: Vec<_> = received.iter().map(|seq| (Priority::Normal, *seq)).collect();
    let session = cluster.relay(node).connect(bob, &received, WINDOW, sink);
    Connection { queue, session, received: Vec::new() }
}

/// Returns the index of the node whose URL is in `hint`. A node that is about to stop sends this
/// hint to tell a client where to reconnect.
fn target(hint: &ResumeHint) -> usize {
    (0..NODES)
        .find(|index| hint.url == Cluster::client_url(*index))
        .expect("the hint should contain the URL of a node")
}

#[test]
fn sim_draining_node_gives_up_leaderships_permanently() {
    simulate(31, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        cluster.node(0).drain(Duration::from_secs(5)).await;
        // A follower that was not needed for the majority learns of the new leader a little later.
        tokio::time::sleep(Duration::from_millis(50)).await;
        let relay = cluster.relay(0);
        for round in 0..2 {
            let led = cluster.count_led_by(NodeId(1));
            assert_eq!(led, 0, "the draining node should lead no shards in round {round}");
            assert_eq!(relay.status().health, RelayHealth::Draining);
            assert_eq!(relay.status().not_ready_reason, Some("the node is shutting down"));
            // A draining node still serves its existing clients.
            alice.send(&cluster, 0, &bob, &format!("m{round}")).await.unwrap();
            tokio::time::sleep(REBALANCE_WAIT).await;
        }
        assert_eq!(ids(&bob.receive(&cluster, 0, Duration::ZERO).await), ["m0", "m1"]);
    });
}

#[test]
fn sim_nodes_that_stop_together_do_not_exchange_leaderships() {
    simulate(31, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let started = tokio::time::Instant::now();
        let drains = (0..NODES).map(|node| cluster.node(node).drain(secs(5)));
        futures_util::future::join_all(drains).await;
        assert!(started.elapsed() < secs(1), "the drains took {:?}", started.elapsed());
        let terms = async || {
            tokio::time::sleep(secs(2)).await;
            let status = cluster.node(0).admin().status(deadline()).await.unwrap();
            Vec::from_iter(status.groups.iter().map(|group| group.term))
        };
        assert_eq!(terms().await, terms().await);
    });
}

#[test]
fn sim_leadership_transfer_is_not_reported_as_outage() {
    simulate(31, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let admin = cluster.node(1).admin();
        let status_checks = async {
            for _ in 0..100 {
                let health = admin.status(deadline()).await.unwrap().health;
                assert_ne!(health, ClusterHealth::Unavailable);
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        assert!(cluster.count_led_by(NodeId(1)) > 0);
        tokio::join!(cluster.node(0).drain(Duration::from_secs(5)), status_checks);
    });
}

#[test]
#[ignore = "slow"]
fn sim_draining_leader_does_not_stall_senders() {
    // Four of these random seeds reproduce past bugs, in which a Raft vote or the quorum was lost
    // while a node was preparing to stop. The nightly CI job (`.ci/night`) runs more seeds.
    for seed in seeds_or([32, 62, 70, 87, 105]) {
        simulate(seed, run_rolling_drain);
    }
}

async fn run_rolling_drain(seed: u64) {
    let mut cluster = Cluster::start(seed).await;
    let alice = Device::register(&cluster, 0, "alice").await;
    let bob = Device::register(&cluster, 0, "bob").await;
    let mut max_latency = Duration::ZERO;
    for stopped in 0..NODES {
        let node = (stopped + 1) % NODES;
        let (relay, message) = (cluster.relay(node), |number: usize| {
            alice.message(&bob, &format!("m{stopped}-{number}"), Priority::Normal)
        });
        let sends = async {
            let mut max_latency = Duration::ZERO;
            for number in 0..300 {
                let started = tokio::time::Instant::now();
                relay.send(message(number), deadline()).await.unwrap();
                max_latency = max_latency.max(started.elapsed());
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            max_latency
        };
        let (latency, ()) = tokio::join!(sends, cluster.stop(stopped));
        max_latency = max_latency.max(latency);
        cluster.start_node(stopped).await;
        cluster.wait_until_ready().await;
    }
    // The latency limit needs no safety margin. The test uses simulated time, which a busy machine
    // does not affect.
    assert!(max_latency < Duration::from_secs(1), "seed {seed}: {max_latency:?}");
    let pending = bob.receive(&cluster, 0, Duration::ZERO).await;
    assert_eq!(pending.len(), 100, "the response should contain a full page of messages");
}

/// Registers a device on node 0, and then drains that node (prepares it to stop). Returns the
/// device's authenticated identity, and the node's hint that tells the device where to reconnect.
async fn drain_and_get_hint(cluster: &Cluster) -> (Principal, ResumeHint) {
    let bob = Device::register(cluster, 0, "bob").await;
    let principal = bob.authenticate(cluster, 0).await.unwrap();
    cluster.node(0).drain(Duration::from_secs(5)).await;
    let mut hint = None;
    eventually("a resume hint is available", TEST_TIMEOUT, async || {
        hint = cluster.relay(0).resume_hint(&principal);
        hint.is_some()
    })
    .await;
    (principal, hint.unwrap())
}

#[test]
fn sim_ticket_is_redeemed_once_and_only_by_target() {
    simulate(33, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let (principal, hint) = drain_and_get_hint(&cluster).await;
        let target = target(&hint);
        assert_ne!(target, 0, "the hint should not point to the draining node");
        let rejected = Err(RelayError::Unauthenticated);
        for node in (0..NODES).filter(|node| *node != target) {
            assert_eq!(cluster.relay(node).redeem_ticket(&hint.ticket), rejected);
        }
        let relay = cluster.relay(target);
        // A ticket carries neither the registration time nor the accept policy.
        let bearer = Principal {
            registered_ms: 0,
            registration_id: Default::default(),
            auto_approves_contacts: true,
            proven_key: None,
            ..principal.clone()
        };
        assert_eq!(relay.redeem_ticket(&hint.ticket), Ok(bearer));
        assert_eq!(relay.verify_principal(&principal, deadline()).await.as_ref(), Ok(&principal));
        assert_eq!(
            relay.redeem_ticket(&hint.ticket),
            rejected,
            "a ticket should be redeemable only once"
        );
        // The new node must reject a ticket (a single-use reconnection token) that has expired.
        let hint = cluster.relay(0).resume_hint(&principal).unwrap();
        tokio::time::sleep(hint.expires_in + Duration::from_secs(1)).await;
        let target = self::target(&hint);
        assert_eq!(cluster.relay(target).redeem_ticket(&hint.ticket), rejected);
    });
}

#[test]
fn sim_ticket_of_revoked_key_grants_no_access() {
    simulate(34, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let (principal, hint) = drain_and_get_hint(&cluster).await;
        let relay = cluster.relay(target(&hint));
        relay.revoke_keys(&principal, RevokeScope::ThisKey, deadline()).await.unwrap();
        let bearer = relay.redeem_ticket(&hint.ticket).unwrap();
        assert_eq!(
            relay.verify_principal(&bearer, deadline()).await,
            Err(RelayError::Unauthenticated),
            "a ticket for a revoked API key should fail verification"
        );
        let mut connection = connect(&cluster, target(&hint), &bearer, &[]);
        assert_eq!(connection.wait_for_close().await, CloseReason::KeyRevoked);
        assert!(connection.received.is_empty());
    });
}

#[test]
fn sim_messages_reported_on_resume_are_ackable_and_not_redelivered() {
    simulate(35, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        for number in 1..=4 {
            alice.send(&cluster, 0, &bob, &format!("m{number}")).await.unwrap();
        }
        let principal = bob.authenticate(&cluster, 1).await.unwrap();
        // Bob connects and reports that he already received messages 1 to 3 through another node.
        // He has not acknowledged them. The node must push only message 4.
        let mut connection = connect(&cluster, 1, &principal, &[1, 2, 3]);
        connection.wait_for_messages(1).await;
        assert_eq!(connection.ids(), ["m4"]);
        let first = heliograph_cluster_api::AckItem::Seq(Priority::Normal, 1);
        assert_eq!(connection.session.acknowledge(&[first]), 1);
        drop(connection);
        eventually("only the unacknowledged messages remain", secs(10), async || {
            let remaining = ids(&bob.receive(&cluster, 2, Duration::ZERO).await);
            if remaining == ["m2", "m3", "m4"] { Ok(()) } else { Err(remaining) }
        })
        .await;
    });
}
