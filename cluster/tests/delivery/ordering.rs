//! Checks that messages from one connection to one recipient are accepted in order, despite leader
//! changes.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use heliograph_cluster_api::{Accepted, FetchOptions, RelayError, model::Priority};
use heliograph_transport::{BoxFuture, NodeId};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use tokio::sync::Notify;

use crate::{
    simulate,
    support::{
        cluster::{Cluster, NODES, deadline},
        device::{Connection, Device, WINDOW},
    },
};

/// Total number of messages that the test client sends. The client does not wait for one response
/// before it sends the next message.
const MESSAGES: usize = 300;
/// Maximum number of sends in flight, the same as a frontend allows per connection.
const IN_FLIGHT: usize = 256;

type SendFuture = BoxFuture<'static, (usize, Result<Accepted, RelayError>)>;

/// Sends messages on one connection without waiting for earlier responses, as a frontend does.
#[derive(Default)]
struct Pipeline {
    in_flight: FuturesUnordered<SendFuture>,
    accepted: BTreeSet<usize>,
}

impl Pipeline {
    /// Waits until fewer than `IN_FLIGHT` sends are in progress, then starts a send. Polls the send
    /// once, which determines its position in the message order.
    async fn send(&mut self, alice: (&Device, &Connection), bob: &Device, number: usize) {
        while self.in_flight.len() >= IN_FLIGHT {
            self.complete_next().await;
        }
        let message = alice.0.message(bob, &format!("{number:04}"), Priority::Normal);
        let session = Arc::clone(&alice.1.session);
        let mut future: SendFuture =
            Box::pin(async move { (number, session.send(message, deadline()).await) });
        assert!(futures_util::poll!(&mut future).is_pending());
        self.in_flight.push(future);
    }

    async fn complete_next(&mut self) {
        let Some((number, result)) = self.in_flight.next().await else { return };
        if result.is_ok() {
            self.accepted.insert(number);
        }
    }
}

/// Returns the numbers of all messages that are pending for a device.
async fn pending_numbers(cluster: &Cluster, node: usize, device: &Device) -> Vec<usize> {
    let (mut numbers, mut after) = (Vec::new(), None);
    loop {
        let fetch = FetchOptions { limit: 1000, wait: Duration::ZERO, after };
        let found = cluster.relay(node).receive(&device.id, fetch, deadline()).await.unwrap();
        let Some(last) = found.last() else { return numbers };
        after = Some((last.priority, last.seq));
        numbers.extend(
            found.iter().map(|message| message.message_id.as_str().parse::<usize>().unwrap()),
        );
    }
}

/// A fault injected into the leader of the recipient's shard.
#[derive(Clone, Copy)]
enum LeaderFault {
    Crash,
    Drain,
    Partition,
}

/// Sends many messages without waiting for each response, and injects `fault` into the leader of
/// the recipient's shard meanwhile. Checks that the messages are stored in the order in which they
/// were sent.
async fn send_during_fault(seed: u64, fault: LeaderFault) {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut cluster = Cluster::start(seed).await;
    let bob = Device::register(&cluster, 0, "bob").await;
    let leader = cluster.wait_for_leader(&bob.id).await;
    let node = (leader + 1) % NODES;
    let alice = Device::register(&cluster, node, "alice").await;
    let connection = alice.connect(&cluster, node, WINDOW).await;
    let (fault_at, trigger) = (rng.random_range(1..MESSAGES), Notify::new());
    let sending = async {
        let mut pipeline = Pipeline::default();
        for number in 0..MESSAGES {
            if number == fault_at {
                trigger.notify_one();
            }
            pipeline.send((&alice, &connection), &bob, number).await;
            if rng.random_bool(0.05) {
                tokio::time::sleep(Duration::from_micros(rng.random_range(0..4000))).await;
            }
        }
        while !pipeline.in_flight.is_empty() {
            pipeline.complete_next().await;
        }
        pipeline.accepted.len()
    };
    let inject_fault = async {
        trigger.notified().await;
        match fault {
            LeaderFault::Crash => cluster.crash(leader),
            LeaderFault::Drain => cluster.node(leader).drain(Duration::from_secs(5)).await,
            LeaderFault::Partition => cluster.fabric.isolate(NodeId(leader as u16 + 1)),
        }
    };
    let (accepted, ()) = tokio::join!(sending, inject_fault);
    assert_eq!(accepted, MESSAGES, "seed {seed}: all messages should be accepted");
    let expected: Vec<_> = (0..MESSAGES).collect();
    assert_eq!(pending_numbers(&cluster, node, &bob).await, expected, "seed {seed}");
}

const SEEDS: u64 = 8;

#[test]
#[ignore = "slow"]
fn sim_order_is_preserved_on_leader_crash() {
    for seed in 0..SEEDS {
        simulate(seed, |seed| send_during_fault(seed, LeaderFault::Crash));
    }
}

#[test]
#[ignore = "slow"]
fn sim_order_is_preserved_on_leadership_transfer() {
    for seed in 100..100 + SEEDS {
        simulate(seed, |seed| send_during_fault(seed, LeaderFault::Drain));
    }
}

#[test]
#[ignore = "slow"]
fn sim_order_is_preserved_on_leader_partition() {
    for seed in 200..200 + SEEDS {
        simulate(seed, |seed| send_during_fault(seed, LeaderFault::Partition));
    }
}

#[test]
fn sim_timed_out_sends_are_resolved_before_later_sends() {
    const LOST: usize = 5;
    simulate(300, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let connection = alice.connect(&cluster, 0, WINDOW).await;
        let mut pipeline = Pipeline::default();
        (1..=NODES as u16).for_each(|node| cluster.fabric.isolate(NodeId(node)));
        for number in 0..LOST {
            pipeline.send((&alice, &connection), &bob, number).await;
        }
        while !pipeline.in_flight.is_empty() {
            pipeline.complete_next().await;
        }
        assert!(pipeline.accepted.is_empty(), "no send should be confirmed without a quorum");
        cluster.fabric.heal();
        // The client sends another message without knowing whether its earlier messages were
        // accepted. All messages must still be stored in order.
        pipeline.send((&alice, &connection), &bob, LOST).await;
        pipeline.complete_next().await;
        assert_eq!(pipeline.accepted.len(), 1);
        let expected: Vec<_> = (0..=LOST).collect();
        assert_eq!(pending_numbers(&cluster, 0, &bob).await, expected);
    });
}

/// A busy task exhausts Tokio's cooperative budget between two sends. If that reordered the sends,
/// the shard would reject most of them, and each window would need many Raft entries.
#[test]
fn sim_busy_connection_fills_few_raft_entries() {
    const WINDOWS: usize = 8;
    simulate(0, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let leader = cluster.wait_for_leader(&bob.id).await;
        let alice = Device::register(&cluster, leader, "alice").await;
        let connection = alice.connect(&cluster, leader, WINDOW).await;
        let (before, mut pipeline) = (cluster.applied_index(leader, &bob.id), Pipeline::default());
        for number in 0..WINDOWS * IN_FLIGHT {
            pipeline.send((&alice, &connection), &bob, number).await;
        }
        while !pipeline.in_flight.is_empty() {
            pipeline.complete_next().await;
        }
        assert_eq!(pipeline.accepted.len(), WINDOWS * IN_FLIGHT);
        let entries = cluster.applied_index(leader, &bob.id) - before;
        assert!(entries <= 2 * WINDOWS as u64, "{entries} entries for {WINDOWS} windows");
    });
}
