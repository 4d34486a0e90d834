//! Senders who want to know hear what became of their messages, whoever dies.

use std::time::Duration;

use heliograph_contracts::{Receipt, RelayError, model::Priority};

use crate::{
    cluster::{Cluster, NODES, deadline},
    device::{Device, ids},
    simulate,
};

impl Device {
    /// Sends a message and wants to know what becomes of it.
    async fn ask(&self, cluster: &Cluster, to: &Self, id: &str, ttl: Option<Duration>) {
        let mut message = self.message(to, id, Priority::Normal);
        let told = |what: &str| format!("{what} {id}").into();
        let receipt = Receipt { acknowledged: told("acknowledged"), expired: told("expired") };
        message.ttl = ttl;
        message.receipt = Some(Box::new(receipt));
        cluster.relay(0).send(message, deadline()).await.unwrap();
    }

    /// What it was told, and by whom; takes it.
    async fn told(&self, cluster: &Cluster, at: usize) -> Vec<(String, String)> {
        let got = self.receive(cluster, at, Duration::from_secs(20)).await;
        let names = ids(&got);
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        self.acknowledge(cluster, at, &names).await;
        let told = got.iter().map(|one| {
            let content = String::from_utf8(one.content.to_vec()).unwrap();
            (one.sender.as_str().to_owned(), content)
        });
        told.collect()
    }
}

fn from(sender: &str, content: &str) -> (String, String) {
    (sender.to_owned(), content.to_owned())
}

#[test]
fn sim_a_sender_hears_what_became_of_its_message() {
    simulate(1, |seed| async move {
        let cluster = Cluster::start_latest(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        // Their mailboxes are in many shards, and one is in that of alice.
        for number in 0..12 {
            let name = format!("friend-{number}");
            let friend = Device::register(&cluster, 0, &name).await;
            alice.ask(&cluster, &friend, "m1", None).await;
            alice.ask(&cluster, &friend, "m2", Some(Duration::from_secs(3))).await;
            alice.send(&cluster, 0, &friend, "m3").await.unwrap();
            assert_eq!(friend.receive(&cluster, 1, Duration::ZERO).await.len(), 3);
            assert_eq!(friend.acknowledge(&cluster, number % NODES, &["m1", "m3"]).await, 2);
            assert_eq!(alice.told(&cluster, 1).await, [from(&name, "acknowledged m1")]);
            assert_eq!(alice.told(&cluster, 2).await, [from(&name, "expired m2")]);
        }
        alice.ask(&cluster, &alice, "to myself", None).await;
        assert_eq!(alice.receive(&cluster, 1, Duration::ZERO).await.len(), 1);
        alice.acknowledge(&cluster, 0, &["to myself"]).await;
        assert_eq!(alice.told(&cluster, 1).await, [from("alice", "acknowledged to myself")]);
    });
}

#[test]
fn sim_a_receipt_comes_once_though_its_node_dies() {
    simulate(2, |seed| async move {
        let mut cluster = Cluster::start_latest(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        alice.ask(&cluster, &bob, "m1", None).await;
        assert_eq!(bob.receive(&cluster, 0, Duration::ZERO).await.len(), 1);
        let leader = cluster.leader_of(&bob.id).await;
        let at = (leader + 1) % NODES;
        assert_eq!(bob.acknowledge(&cluster, at, &["m1"]).await, 1);
        cluster.crash(leader);
        assert_eq!(alice.told(&cluster, at).await, [from("bob", "acknowledged m1")]);
        cluster.boot(leader).await;
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert_eq!(alice.receive(&cluster, leader, Duration::ZERO).await, []);
        // What it asked for comes, whomever it takes messages from.
        let nobody =
            heliograph_contracts::ContactChange::Accept(heliograph_contracts::Accepts::Listed);
        cluster.relay(at).change_contacts(&alice.id, nobody, None, deadline()).await.unwrap();
        alice.ask(&cluster, &bob, "m2", None).await;
        assert_eq!(bob.receive(&cluster, at, Duration::ZERO).await.len(), 1);
        assert_eq!(bob.acknowledge(&cluster, at, &["m2"]).await, 1);
        assert_eq!(alice.told(&cluster, at).await, [from("bob", "acknowledged m2")]);
        let refused = bob.send(&cluster, at, &alice, "hello").await;
        assert_eq!(refused, Err(RelayError::NotAccepted));
    });
}
