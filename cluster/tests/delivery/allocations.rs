//! How many allocations a message costs on its whole way through three nodes: sent, replicated,
//! accepted, pushed, acknowledged. One thread, simulated time: the same work is counted on every
//! machine. A regression guard, since times on shared machines mean nothing.

use std::{sync::Arc, time::Duration};

use allocation_counter::measure;
use futures_util::future::join_all;
use heliograph_cluster_api::{AckItem, model::Priority};

use crate::support::{
    cluster::{Cluster, NODES, deadline, eventually},
    device::{Connection, Device, WINDOW},
};

/// Messages in flight.
const IN_FLIGHT: usize = 128;
/// Mailboxes, over all shards; each is read at another node than most of it is sent by.
const MAILBOXES: usize = 16;
/// Rounds of as many messages as are in flight: one before anything is counted, so that tables and
/// buffers have their size, and those that are counted.
const ROUNDS: usize = 8;

/// The most allocations a message may cost, all three nodes, their simulated disks and network and
/// the clients together. A change that lowers the figure lowers this, too.
const MAX_ALLOCATIONS: f64 = 63.2;
/// The most bytes a message of 256 may allocate on its way.
const MAX_ALLOCATED_BYTES: f64 = 16_900.0;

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

    /// Sends as many messages as are in flight, waits until each is accepted and delivered, and
    /// acknowledges them.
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
        // What lingers before it is replicated.
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    async fn wait_until_applied(&self) {
        let devices: Vec<_> = self.recipients.iter().map(|bob| Arc::new(bob.id.clone())).collect();
        eventually("the nodes have applied the same", || {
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
    heliograph_cluster::simulation::seed_raft(41);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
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
    println!("{allocations:.2} allocations and {bytes:.0} bytes a message");
    assert!(allocations <= MAX_ALLOCATIONS, "{allocations:.2} allocations a message");
    assert!(bytes <= MAX_ALLOCATED_BYTES, "{bytes:.0} bytes allocated a message");
}
