//! Counts the allocations for one message on three nodes: send, replication, acceptance, push and
//! acknowledgment.
//!
//! With one thread and simulated time, the count is the same on every machine. That makes it a
//! better regression check than timing on shared machines.

use std::{sync::Arc, time::Duration};

use allocation_counter::measure;
use futures_util::future::join_all;
use heliograph_cluster_api::{AckItem, model::Priority};
use heliograph_testkit::eventually;

use crate::support::{
    cluster::{Cluster, NODES, TEST_TIMEOUT, deadline},
    device::{Connection, Device, WINDOW},
};

/// Number of messages that are sent concurrently in each round of the test.
const IN_FLIGHT: usize = 128;
/// Number of mailboxes, spread over all shards. Most messages enter at a different node than the
/// one their recipient uses.
const MAILBOXES: usize = 16;
/// Number of rounds in which allocations are counted. One uncounted round runs first, so that
/// tables and buffers reach their full size.
const ROUNDS: usize = 8;

/// Allocation budget per message, including all three nodes, the simulated disks and network, and
/// the clients. A message takes about 64 allocations. The budget is 25% higher, so that only a real
/// regression fails the test.
const MAX_ALLOCATIONS: f64 = 80.0;
/// Budget of allocated bytes per 256-byte message, also 25% above the measured value.
const MAX_ALLOCATED_BYTES: f64 = 21_000.0;

struct Traffic {
    cluster: Cluster,
    alice: Device,
    recipients: Vec<Device>,
    connections: Vec<Connection>,
    sent: usize,
}

impl Traffic {
    async fn start(seed: u64) -> Self {
        let cluster = Cluster::start(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let (mut recipients, mut connections) = (Vec::new(), Vec::new());
        for number in 0..MAILBOXES {
            let bob = Device::register(&cluster, 0, &format!("bob-{number}")).await;
            connections.push(bob.connect(&cluster, number % NODES, WINDOW).await);
            recipients.push(bob);
        }
        Self { cluster, alice, recipients, connections, sent: 0 }
    }

    /// Runs one round of the test. Sends `IN_FLIGHT` messages concurrently, waits until their
    /// recipients have received them, and then acknowledges them.
    async fn run_round(&mut self) {
        let sends = (self.sent..self.sent + IN_FLIGHT).map(|number| {
            let relay = self.cluster.relay(number % NODES);
            let mut message = self.alice.message(
                &self.recipients[number % MAILBOXES],
                &id(number),
                Priority::Normal,
            );
            message.content = vec![7; 256].into();
            async move { relay.send(message, deadline()).await.unwrap() }
        });
        join_all(sends).await;
        self.sent += IN_FLIGHT;
        for connection in &mut self.connections {
            let before = connection.received.len();
            connection.wait_for_messages(before + IN_FLIGHT / MAILBOXES).await;
            let received = &connection.received[before..];
            let items: Vec<_> = received
                .iter()
                .map(|message| AckItem::Seq(message.priority, message.seq))
                .collect();
            connection.session.acknowledge(&items);
        }
        // Nodes collect acknowledgments for a short time before replicating them. Wait until that
        // time has passed.
        tokio::time::sleep(Duration::from_millis(130)).await;
    }

    async fn wait_until_applied(&self) {
        let devices: Vec<_> = self.recipients.iter().map(|bob| Arc::new(bob.id.clone())).collect();
        eventually("all nodes have the same applied index", TEST_TIMEOUT, async || {
            devices.iter().all(|device| {
                let applied = self.cluster.applied_index(0, device);
                (1..NODES).all(|node| self.cluster.applied_index(node, device) == applied)
            })
        })
        .await;
    }
}

fn id(number: usize) -> String {
    format!("{number:032x}")
}

#[test]
fn sim_allocations_per_message_stay_within_budget() {
    let runtime = crate::sim_node::runtime(41);
    let mut traffic = runtime.block_on(async {
        let mut traffic = Traffic::start(41).await;
        traffic.run_round().await;
        traffic
    });
    let stats = measure(|| {
        runtime.block_on(async {
            for _ in 0..ROUNDS {
                traffic.run_round().await;
            }
            traffic.wait_until_applied().await;
        });
    });
    let messages = (ROUNDS * IN_FLIGHT) as f64;
    let allocations = stats.count_total as f64 / messages;
    let bytes = stats.bytes_total as f64 / messages;
    println!("{allocations:.2} allocations and {bytes:.0} bytes per message");
    assert!(
        allocations <= MAX_ALLOCATIONS,
        "{allocations:.2} allocations per message exceed the budget"
    );
    assert!(
        bytes <= MAX_ALLOCATED_BYTES,
        "{bytes:.0} allocated bytes per message exceed the budget"
    );
}
