//! Tests that the relay sends messages again after a connection's outgoing queue was full. Also
//! tests push notifications to offline devices.

use std::{sync::Arc, time::Duration};

use futures_util::future::select_all;
use heliograph_cluster_api::{ContactChange, DeliveryWindow, PushSink, model::Priority};
use heliograph_testkit::{eventually, secs};
use tokio::time::{advance, sleep};

use crate::{
    simulate,
    support::{
        cluster::{Cluster, NODES, TEST_TIMEOUT, deadline},
        device::{Connection, Device, PushQueue, WINDOW, by_id},
        wake_ups::{WakeUps, register_phone},
    },
};

#[test]
fn sim_rejected_pushes_are_redelivered_in_order() {
    simulate(1, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let queue = Arc::new(PushQueue::with_backpressure(2));
        let principal = bob.authenticate(&cluster, 1).await.unwrap();
        let window = DeliveryWindow { messages: 8, bytes: 1 << 20 };
        let sink = Arc::clone(&queue) as Arc<dyn PushSink>;
        let session = cluster.relay(1).connect(&principal, &[], window, sink);
        let mut connection = Connection { queue, session, received: Vec::new() };
        let ids: Vec<String> = (0..60).map(|number| format!("m{number:02}")).collect();
        for (number, id) in ids.iter().enumerate() {
            let mut message = alice.message(&bob, id, Priority::Normal);
            if number % 7 == 3 {
                // Make some messages so large that their content is stored outside the Raft log, as
                // a blob.
                message.content = vec![7; 100_000].into();
            }
            if number % 7 == 5 {
                // Make some messages expire before delivery. The recipient must get a "skipped"
                // notice for each, at the position where the message would have been.
                message.ttl = Some(Duration::from_millis(1));
            }
            cluster.relay(0).send(message, deadline()).await.unwrap();
        }
        let mut expected = ids.clone();
        let mut number = 0;
        expected.retain(|_| {
            number += 1;
            (number - 1) % 7 != 5
        });
        eventually("all unexpired messages arrive", TEST_TIMEOUT, async || {
            let before = connection.received.len();
            connection.read();
            // Reading has made space in the connection's outgoing queue, so tell the session to
            // continue sending messages. Unnecessary calls to `resume_after` must be harmless.
            connection.session.resume_after(Duration::from_millis(before as u64 % 3));
            if let Some(message) = connection.received.get(before) {
                connection.session.acknowledge(&[by_id(message.message_id.as_str())]);
            }
            connection.received.len() >= expected.len()
        })
        .await;
        assert_eq!(connection.ids(), expected);
    });
}

#[test]
#[ignore = "slow"]
fn sim_offline_device_triggers_one_push_per_message_even_after_leader_crash() {
    simulate(2, |seed| async move {
        let mut cluster = Cluster::start(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let enable_push = ContactChange::SetPushEnabled(true);
        cluster.relay(0).update_contacts(&bob.id, enable_push, None, deadline()).await.unwrap();
        // This closure waits up to `seconds` for any node to report a device that needs a push
        // notification. It returns the device's id, or `None` on timeout.
        let next_to_wake = async |relays: Vec<Arc<dyn heliograph_cluster_api::Relay>>, seconds| {
            let next = relays.iter().map(|relay| relay.next_device_to_wake());
            let next = tokio::time::timeout(Duration::from_secs(seconds), select_all(next)).await;
            next.ok().map(|(wake_up, ..)| wake_up.device.as_str().to_owned())
        };
        let all_relays = |cluster: &Cluster| (0..NODES).map(|node| cluster.relay(node)).collect();
        alice.send(&cluster, 0, &alice, "not for bob").await.unwrap();
        assert_eq!(next_to_wake(all_relays(&cluster), 5).await, None);
        alice.send(&cluster, 0, &bob, "m1").await.unwrap();
        assert_eq!(next_to_wake(all_relays(&cluster), 5).await.as_deref(), Some("bob"));
        alice.send(&cluster, 0, &bob, "m2").await.unwrap();
        assert_eq!(next_to_wake(all_relays(&cluster), 5).await.as_deref(), Some("bob"));
        assert_eq!(next_to_wake(all_relays(&cluster), 60).await, None);

        // After the device has connected and disconnected again, the next message must trigger a
        // new push notification.
        let mut connection = bob.connect(&cluster, 1, WINDOW).await;
        connection.wait_for_messages(2).await;
        alice.send(&cluster, 0, &bob, "m3").await.unwrap();
        connection.wait_for_messages(3).await;
        assert_eq!(connection.session.acknowledge(&["m1", "m2", "m3"].map(by_id)), 3);
        assert_eq!(
            next_to_wake(all_relays(&cluster), 5).await,
            None,
            "a connected device that confirms its messages should not be notified"
        );
        drop(connection);
        sleep(Duration::from_secs(5)).await;
        alice.send(&cluster, 0, &bob, "m4").await.unwrap();
        assert_eq!(next_to_wake(all_relays(&cluster), 5).await.as_deref(), Some("bob"));

        // Crash the leader of Bob's shard, which may not have sent Bob's push notification yet.
        // Another node must then send the notification.
        let leader = cluster.wait_for_leader(&bob.id).await;
        cluster.crash(leader);
        let others =
            (0..NODES).filter(|node| *node != leader).map(|node| cluster.relay(node)).collect();
        assert_eq!(next_to_wake(others, 120).await.as_deref(), Some("bob"));
    });
}

/// Puts a receipt and a message of low priority into the phone's mailbox.
async fn add_quiet_entries(cluster: &Cluster, phone: &Device, peer: &Device, id: &str) {
    phone.send_with_receipt(cluster, peer, id, None).await;
    peer.receive(cluster, 0, Duration::ZERO).await;
    assert_eq!(peer.acknowledge(cluster, 0, &[id]).await, 1);
    cluster.relay(0).send(peer.message(phone, id, Priority::Low), deadline()).await.unwrap();
}

async fn count_wake_ups(wake_ups: &WakeUps, seconds: u64) -> usize {
    sleep(secs(seconds)).await;
    wake_ups.take().len()
}

#[test]
#[ignore = "slow"]
fn sim_receipts_and_low_priority_never_wake_or_delay_a_later_push() {
    simulate(3, |seed| async move {
        let mut cluster = Cluster::start(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = register_phone(&cluster, "bob").await;
        let wake_ups = WakeUps::collect(&cluster);
        add_quiet_entries(&cluster, &bob, &alice, "offline").await;
        assert_eq!(count_wake_ups(&wake_ups, 40).await, 0, "offline");

        let mut connection = bob.connect(&cluster, 1, WINDOW).await;
        add_quiet_entries(&cluster, &bob, &alice, "silent").await;
        connection.wait_for_messages(4).await;
        assert_eq!(count_wake_ups(&wake_ups, 10).await, 0, "connected but silent");
        drop(connection);
        assert_eq!(count_wake_ups(&wake_ups, 40).await, 0, "end of the lease");

        advance(secs(24 * 3600)).await;
        assert_eq!(count_wake_ups(&wake_ups, 40).await, 0, "daily search");

        let leader = cluster.wait_for_leader(&bob.id).await;
        cluster.crash(leader);
        assert_eq!(count_wake_ups(&wake_ups, 60).await, 0, "search of a new leader");

        alice.send(&cluster, (leader + 1) % NODES, &bob, "normal").await.unwrap();
        assert_eq!(count_wake_ups(&wake_ups, 1).await, 1);
    });
}

#[test]
fn sim_postponed_push_is_dropped_if_only_receipts_and_low_priority_remain() {
    simulate(4, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = register_phone(&cluster, "bob").await;
        let wake_ups = WakeUps::collect(&cluster);
        // The rate limit postpones the notification for the last message.
        let ids = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k"];
        for id in ids {
            alice.send(&cluster, 0, &bob, id).await.unwrap();
        }
        assert_eq!(count_wake_ups(&wake_ups, 40).await, 10);
        add_quiet_entries(&cluster, &bob, &alice, "quiet").await;
        bob.receive(&cluster, 0, Duration::ZERO).await;
        assert_eq!(bob.acknowledge(&cluster, 0, &ids).await, 11);
        advance(secs(10 * 60)).await;
        assert_eq!(count_wake_ups(&wake_ups, 10).await, 0);
    });
}

/// The leader checks only whether the newest message of a silent device is still pending.
#[test]
fn sim_expired_low_priority_message_does_not_hide_an_earlier_message() {
    simulate(5, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = register_phone(&cluster, "bob").await;
        let wake_ups = WakeUps::collect(&cluster);
        let _suspended = bob.connect(&cluster, 1, WINDOW).await;
        assert_eq!(count_wake_ups(&wake_ups, 40).await, 0);
        alice.send(&cluster, 0, &bob, "normal").await.unwrap();
        let mut low = alice.message(&bob, "low", Priority::Low);
        low.ttl = Some(Duration::from_millis(1));
        cluster.relay(0).send(low, deadline()).await.unwrap();
        assert_eq!(count_wake_ups(&wake_ups, 4).await, 1);
    });
}
