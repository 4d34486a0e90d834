//! Connections that have no room for what comes, and devices that are away.

use std::{sync::Arc, time::Duration};

use futures_util::future::select_all;
use heliograph_contracts::{ContactChange, PushSink, Window, model::Priority};

use crate::{
    cluster::{Cluster, NODES, deadline, eventually},
    device::{Connection, Device, Queue, WINDOW, by_id},
    simulate,
};

#[test]
fn sim_what_a_patient_connection_refuses_comes_again_in_its_order() {
    simulate(1, |seed| async move {
        let cluster = Cluster::start_latest(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let queue = Arc::new(Queue::patient(2));
        let principal = bob.authenticate(&cluster, 1).await.unwrap();
        let window = Window { messages: 8, bytes: 1 << 20 };
        let sink = Arc::clone(&queue) as Arc<dyn PushSink>;
        let session = cluster.relay(1).connect(&principal, &[], window, sink);
        let mut connection = Connection { queue, session, got: Vec::new() };
        let ids: Vec<String> = (0..60).map(|number| format!("m{number:02}")).collect();
        for (number, id) in ids.iter().enumerate() {
            let mut message = alice.message(&bob, id, Priority::Normal);
            if number % 7 == 3 {
                // Its content comes by another way.
                message.content = vec![7; 100_000].into();
            }
            if number % 7 == 5 {
                // What is skipped has its place as well.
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
        eventually("all come", || {
            let before = connection.got.len();
            connection.read();
            // It has room now, and says so more often than it needs to.
            connection.session.go_on(Duration::from_millis(before as u64 % 3));
            if let Some(one) = connection.got.get(before) {
                connection.session.acknowledge(&[by_id(one.message_id.as_str())]);
            }
            connection.got.len() >= expected.len()
        })
        .await;
        assert_eq!(connection.ids(), expected);
    });
}

#[test]
fn sim_a_device_that_is_away_is_woken_by_one_node_whoever_dies() {
    simulate(2, |seed| async move {
        let mut cluster = Cluster::start_latest(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let wakes = ContactChange::Wake(true);
        cluster.relay(0).change_contacts(&bob.id, wakes, None, deadline()).await.unwrap();
        // Who is woken within this time.
        let woken = async |relays: Vec<Arc<dyn heliograph_contracts::Relay>>, seconds| {
            let next = relays.iter().map(|relay| relay.next_asleep());
            let next = tokio::time::timeout(Duration::from_secs(seconds), select_all(next)).await;
            next.ok().map(|(device, ..)| device.as_str().to_owned())
        };
        let all = |cluster: &Cluster| (0..NODES).map(|at| cluster.relay(at)).collect();
        alice.send(&cluster, 0, &alice, "not for bob").await.unwrap();
        assert_eq!(woken(all(&cluster), 5).await, None);
        alice.send(&cluster, 0, &bob, "m1").await.unwrap();
        assert_eq!(woken(all(&cluster), 5).await.as_deref(), Some("bob"));
        alice.send(&cluster, 0, &bob, "m2").await.unwrap();
        assert_eq!(woken(all(&cluster), 60).await, None, "it was called a moment ago");

        // It came, and is gone again: what is new wakes it.
        let mut connection = bob.connect(&cluster, 1, WINDOW).await;
        connection.read_to(2).await;
        alice.send(&cluster, 0, &bob, "m3").await.unwrap();
        connection.read_to(3).await;
        assert_eq!(woken(all(&cluster), 5).await, None, "it is awake");
        assert_eq!(connection.session.acknowledge(&["m1", "m2", "m3"].map(by_id)), 3);
        drop(connection);
        tokio::time::sleep(Duration::from_secs(5)).await;
        alice.send(&cluster, 0, &bob, "m4").await.unwrap();
        assert_eq!(woken(all(&cluster), 5).await.as_deref(), Some("bob"));

        // Its node dies before it could call: another one does.
        let leader = cluster.leader_of(&bob.id).await;
        cluster.crash(leader);
        let others = (0..NODES).filter(|at| *at != leader).map(|at| cluster.relay(at)).collect();
        assert_eq!(woken(others, 120).await.as_deref(), Some("bob"));
    });
}
