//! Tests for redelivery to connections with full queues, and for push notifications to offline
//! devices.

use std::{sync::Arc, time::Duration};

use futures_util::future::select_all;
use heliograph_cluster_api::{ContactChange, DeliveryWindow, PushSink, model::Priority};

use crate::{
    simulate,
    support::{
        cluster::{Cluster, NODES, deadline, eventually},
        device::{Connection, Device, PushQueue, WINDOW, by_id},
    },
};

#[test]
fn sim_rejected_pushes_are_redelivered_in_order() {
    simulate(1, |seed| async move {
        let cluster = Cluster::start_with_all_features(seed).await;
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
                // This message is large enough to be stored as a blob.
                message.content = vec![7; 100_000].into();
            }
            if number % 7 == 5 {
                // This message expires before delivery. The notice that it was skipped must take
                // the message's place in the delivery order.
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
        eventually("all unexpired messages arrive", || {
            let before = connection.received.len();
            connection.read();
            // The push queue has space again, so tell the session to resume delivery. Extra calls
            // to `resume_after` must be harmless.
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
fn sim_offline_device_triggers_one_push_even_after_leader_crash() {
    simulate(2, |seed| async move {
        let mut cluster = Cluster::start_with_all_features(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let enable_push = ContactChange::SetPushEnabled(true);
        cluster.relay(0).update_contacts(&bob.id, enable_push, None, deadline()).await.unwrap();
        // Returns the next device that needs a push notification within `seconds`, if any.
        let next_to_wake = async |relays: Vec<Arc<dyn heliograph_cluster_api::Relay>>, seconds| {
            let next = relays.iter().map(|relay| relay.next_device_to_wake());
            let next = tokio::time::timeout(Duration::from_secs(seconds), select_all(next)).await;
            next.ok().map(|(device, ..)| device.as_str().to_owned())
        };
        let all_relays = |cluster: &Cluster| (0..NODES).map(|node| cluster.relay(node)).collect();
        alice.send(&cluster, 0, &alice, "not for bob").await.unwrap();
        assert_eq!(next_to_wake(all_relays(&cluster), 5).await, None);
        alice.send(&cluster, 0, &bob, "m1").await.unwrap();
        assert_eq!(next_to_wake(all_relays(&cluster), 5).await.as_deref(), Some("bob"));
        alice.send(&cluster, 0, &bob, "m2").await.unwrap();
        assert_eq!(
            next_to_wake(all_relays(&cluster), 60).await,
            None,
            "a recently notified device should not be notified again"
        );

        // After the device has connected and disconnected again, the next message must trigger a
        // new push notification.
        let mut connection = bob.connect(&cluster, 1, WINDOW).await;
        connection.wait_for_messages(2).await;
        alice.send(&cluster, 0, &bob, "m3").await.unwrap();
        connection.wait_for_messages(3).await;
        assert_eq!(
            next_to_wake(all_relays(&cluster), 5).await,
            None,
            "a connected device should not be notified"
        );
        assert_eq!(connection.session.acknowledge(&["m1", "m2", "m3"].map(by_id)), 3);
        drop(connection);
        tokio::time::sleep(Duration::from_secs(5)).await;
        alice.send(&cluster, 0, &bob, "m4").await.unwrap();
        assert_eq!(next_to_wake(all_relays(&cluster), 5).await.as_deref(), Some("bob"));

        // If the leader crashes before it sends the push notification, another node must send the
        // notification.
        let leader = cluster.wait_for_leader(&bob.id).await;
        cluster.crash(leader);
        let others =
            (0..NODES).filter(|node| *node != leader).map(|node| cluster.relay(node)).collect();
        assert_eq!(next_to_wake(others, 120).await.as_deref(), Some("bob"));
    });
}
