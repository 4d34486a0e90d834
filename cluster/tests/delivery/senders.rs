//! Who may write to whom, how much, and what senders learn of it.

use std::{collections::BTreeSet, time::Duration};

use heliograph_contracts::{
    Accepts, ContactChange, ContactState, Deposit, Fate, LiveFrame, LiveOutcome, MessageRef, Push,
    RelayError,
    model::{DeviceId, MessageId, Priority},
};

use crate::{
    cluster::{Cluster, NODES, deadline, eventually},
    device::{Device, WINDOW, by_id, ids},
    simulate,
};

impl Device {
    async fn change(&self, cluster: &Cluster, at: usize, change: ContactChange) {
        cluster.relay(at).change_contacts(&self.id, change, None, deadline()).await.unwrap();
    }

    async fn fate(&self, cluster: &Cluster, at: usize, to: &Self, id: &str) -> Option<Fate> {
        cluster.relay(at).fate(self.sent(to, id), deadline()).await.unwrap()
    }

    fn sent(&self, to: &Self, id: &str) -> MessageRef {
        let (sender, recipient) = (self.id.clone(), to.id.clone());
        MessageRef { sender, recipient, message_id: MessageId::new(id).unwrap() }
    }
}

fn state(of: &Device, state: Option<ContactState>) -> ContactChange {
    ContactChange::Set(of.id.clone(), state)
}

#[test]
fn sim_a_device_is_written_to_by_whom_it_wants() {
    simulate(1, |seed| async move {
        let cluster = Cluster::start_latest(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let refused = Err(RelayError::NotAccepted);
        for at in 0..NODES {
            let id = |what: &str| format!("{what}-{at}");
            alice.send(&cluster, at, &bob, &id("anybody")).await.unwrap();
            bob.change(&cluster, at, state(&alice, Some(ContactState::Blocked))).await;
            assert_eq!(alice.send(&cluster, at, &bob, &id("blocked")).await, refused);
            // What was accepted stays so.
            alice.send(&cluster, at, &bob, &id("anybody")).await.unwrap();
            bob.change(&cluster, at, state(&alice, None)).await;
            bob.change(&cluster, at, ContactChange::Accept(Accepts::Listed)).await;
            assert_eq!(alice.send(&cluster, at, &bob, &id("not listed")).await, refused);
            bob.send(&cluster, at, &bob, &id("note to self")).await.unwrap();
            bob.change(&cluster, at, state(&alice, Some(ContactState::Approved))).await;
            alice.send(&cluster, at, &bob, &id("listed")).await.unwrap();
            let said =
                cluster.relay((at + 1) % NODES).contact(&bob.id, &alice.id, deadline()).await;
            assert_eq!(said, Ok((Accepts::Listed, Some(ContactState::Approved))));
            bob.change(&cluster, at, state(&alice, None)).await;
            bob.change(&cluster, at, ContactChange::Accept(Accepts::Everybody)).await;
        }
    });
}

#[test]
fn sim_whom_a_device_writes_to_may_answer() {
    simulate(2, |seed| async move {
        let cluster = Cluster::start_latest(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let mut others = Vec::new();
        for at in 0..NODES {
            others.push(Device::register(&cluster, 0, &format!("friend-{at}")).await);
            others.push(Device::register(&cluster, 0, &format!("pen-friend-{at}")).await);
        }
        // One that was there before, and knows nothing of it yet.
        let connection = alice.connect(&cluster, 1, WINDOW).await;
        for at in 0..NODES {
            alice.authenticate(&cluster, at).await.unwrap();
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        alice.change(&cluster, 2, ContactChange::Accept(Accepts::Known)).await;
        // Its connections learn it when they subscribe again.
        tokio::time::sleep(Duration::from_millis(500)).await;
        for (number, other) in others.iter().enumerate() {
            let (at, refused) = (number / 2, Err(RelayError::NotAccepted));
            assert_eq!(other.send(&cluster, at, &alice, "before").await, refused);
            let mut message = alice.message(other, "hello", Priority::Normal);
            if number % 2 == 0 {
                message.notes_contacts =
                    alice.authenticate(&cluster, at).await.unwrap().notes_contacts;
                assert!(message.notes_contacts, "node {at} knows an older state");
                cluster.relay(at).send(message, deadline()).await.unwrap();
            } else {
                connection.session.clone().send(message, deadline()).await.unwrap();
            }
            other.send(&cluster, at, &alice, "answer").await.unwrap();
        }
    });
}

#[test]
fn sim_messages_of_a_connection_keep_their_order_while_recipients_are_noted() {
    simulate(3, |seed| async move {
        let cluster = Cluster::start_latest(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        alice.change(&cluster, 0, ContactChange::Accept(Accepts::Known)).await;
        let connection = alice.connect(&cluster, 1, WINDOW).await;
        tokio::time::sleep(Duration::from_millis(500)).await;
        let sends = (0..50).map(|number| {
            let message = alice.message(&bob, &format!("m{number:02}"), Priority::Normal);
            connection.session.clone().send(message, deadline())
        });
        for sent in futures_util::future::join_all(sends).await {
            sent.unwrap();
        }
        let got = bob.receive(&cluster, 2, Duration::ZERO).await;
        assert!(got.windows(2).all(|pair| pair[0].message_id < pair[1].message_id));
        assert_eq!(got.len(), 50);
    });
}

#[test]
fn sim_strangers_learn_nothing_of_who_is_there() {
    simulate(4, |seed| async move {
        let cluster = Cluster::start_latest(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let call = async |at: usize| {
            let (sender, recipient) = (alice.id.clone(), bob.id.clone());
            let frame = LiveFrame { sender, recipient, payload: vec![7].into() };
            // What nodes believe of a device is a second old at most.
            tokio::time::sleep(Duration::from_millis(1500)).await;
            cluster.relay(at).live(frame, deadline()).await.unwrap()
        };
        assert_eq!(call(0).await, LiveOutcome::Untold);
        let connection = bob.connect(&cluster, 2, WINDOW).await;
        assert_eq!(call(0).await, LiveOutcome::Forwarded);
        bob.change(&cluster, 0, state(&alice, Some(ContactState::Blocked))).await;
        assert_eq!(call(1).await, LiveOutcome::Untold);
        bob.change(&cluster, 0, state(&alice, Some(ContactState::Approved))).await;
        assert_eq!(call(1).await, LiveOutcome::Forwarded);
        let calls =
            || connection.queue.take().iter().filter(|push| matches!(push, Push::Live(_))).count();
        let mut got = 0;
        eventually("calls arrive", || {
            got += calls();
            got == 2
        })
        .await;
        drop(connection);
        assert_eq!(call(1).await, LiveOutcome::Unavailable, "friends may know");
    });
}

#[test]
fn sim_senders_learn_what_became_of_their_messages() {
    simulate(5, |seed| async move {
        let cluster = Cluster::start_latest(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        for at in 0..NODES {
            let id = |what: &str| format!("{what}-{at}");
            let (read, taken_back) = (id("read"), id("taken back"));
            for id in [&read, &taken_back] {
                alice.send(&cluster, at, &bob, id).await.unwrap();
                assert_eq!(alice.fate(&cluster, at, &bob, id).await, Some(Fate::Queued));
                assert_eq!(bob.fate(&cluster, at, &bob, id).await, None, "it is not his");
            }
            let back = alice.sent(&bob, &taken_back);
            let cancelled = cluster.relay(at).cancel(back.clone(), deadline()).await;
            assert_eq!(cancelled, Ok(Some(Fate::Cancelled)));
            assert_eq!(cluster.relay(at).cancel(back, deadline()).await, cancelled);

            let mut connection = bob.connect(&cluster, (at + 1) % NODES, WINDOW).await;
            let mut skipped = Vec::new();
            eventually("the message comes, and that the other one does not", || {
                skipped.extend(connection.read());
                // The number of the round before comes again: nothing behind it was acknowledged.
                connection.got.len() == 1 && skipped.len() == 1 + at.min(1)
            })
            .await;
            let is_told = |push: &Push| matches!(push, Push::Skipped { reason: "cancelled", .. });
            assert!(skipped.iter().all(is_told), "{skipped:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
            let sent = alice.sent(&bob, &read);
            assert_eq!(alice.fate(&cluster, at, &bob, &read).await, Some(Fate::Delivered));
            let too_late = cluster.relay(at).cancel(sent, deadline()).await;
            assert_eq!(too_late, Ok(Some(Fate::Delivered)));
            assert_eq!(connection.session.acknowledge(&[by_id(&read)]), 1);
            tokio::time::sleep(Duration::from_millis(500)).await;
            assert_eq!(alice.fate(&cluster, at, &bob, &read).await, Some(Fate::Acknowledged));
        }
        let mut short = alice.message(&bob, "short", Priority::Low);
        short.ttl = Some(Duration::from_secs(1));
        cluster.relay(0).send(short, deadline()).await.unwrap();
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(alice.fate(&cluster, 0, &bob, "short").await, Some(Fate::Expired));
    });
}

#[test]
fn sim_a_sender_fills_its_share_and_leaves_room_for_others() {
    simulate(6, |seed| async move {
        let cluster = Cluster::start_latest(seed).await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let mut accepted = 0;
        for swarm in 0..6 {
            let stranger = Device::register(&cluster, 0, &format!("stranger-{swarm}")).await;
            let send = async |number: usize| {
                let id = format!("{swarm}-{number}");
                let mut message = stranger.message(&bob, &id, Priority::Normal);
                message.is_newcomer = true;
                message.content = vec![7; 700_000].into();
                message.ttl = Some(Duration::from_secs(80_000));
                cluster.relay(0).send(message, deadline()).await
            };
            let mut own = 0;
            while send(own).await.is_ok() {
                own += 1;
            }
            accepted += own;
            assert!(own <= 23, "{own} of 700 kB are more than 16 MiB");
        }
        assert!((40..=47).contains(&accepted), "{accepted} of 700 kB, of half of 64 MiB");
        // Who is known for longer gets in.
        let alice = Device::register(&cluster, 0, "alice").await;
        alice.send(&cluster, 1, &bob, "hello").await.unwrap();
    });
}

#[test]
fn sim_nobody_keeps_a_message_back_by_its_id() {
    simulate(7, |seed| async move {
        let mut cluster = Cluster::start_latest(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        for stranger in 0..12 {
            let stranger = Device::register(&cluster, 0, &format!("stranger-{stranger}")).await;
            stranger.send(&cluster, 0, &bob, "1").await.unwrap();
        }
        let mut connection = bob.connect(&cluster, 1, WINDOW).await;
        alice.send(&cluster, 2, &bob, "1").await.unwrap();
        connection.read_to(13).await;
        let shown = MessageId::new("1").unwrap().marked(&alice.id);
        assert_eq!(connection.ids().last(), Some(&shown.as_str()));
        assert_eq!(connection.ids().iter().collect::<BTreeSet<_>>().len(), 13);

        // Another leader, which offered nothing, knows what is meant, and so does alice.
        let leader = cluster.leader_of(&bob.id).await;
        cluster.crash(leader);
        cluster.boot(leader).await;
        cluster.ready().await;
        assert_eq!(bob.acknowledge(&cluster, 0, &[shown.as_str()]).await, 1);
        assert_eq!(alice.fate(&cluster, 0, &bob, "1").await, Some(Fate::Acknowledged));
        assert_eq!(ids(&bob.receive(&cluster, 0, Duration::ZERO).await).len(), 12);
    });
}

#[test]
fn sim_one_sender_cannot_fill_the_mailbox_of_an_unregistered_id() {
    simulate(1, |seed| async move {
        let cluster = Cluster::start_latest(seed).await;
        let stranger = Device::register(&cluster, 0, "stranger").await;
        let friend = Device::register(&cluster, 0, "friend").await;
        let bob = Device { id: DeviceId::new("bob").unwrap(), key: friend.key.clone() };
        for number in 0..32 {
            let sent = stranger.send(&cluster, 0, &bob, &format!("junk-{number}")).await;
            assert_eq!(sent.err(), (number >= 8).then_some(RelayError::MailboxFull), "{number}");
        }
        let file = |sender: &Device| Deposit {
            sender: sender.id.clone(),
            is_newcomer: false,
            recipient: Some(bob.id.clone()),
            bytes: 500_000,
        };
        let relay = cluster.relay(1);
        assert_eq!(relay.may_keep(file(&stranger), deadline()).await, Err(RelayError::MailboxFull));
        friend.send(&cluster, 1, &bob, "welcome").await.unwrap();
        relay.may_keep(file(&friend), deadline()).await.unwrap();
    });
}
