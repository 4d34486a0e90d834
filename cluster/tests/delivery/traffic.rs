//! Tests that the traffic metrics and the cluster status count each message once.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use heliograph_cluster_api::{NewMessage, RelayError, model::Priority};
use heliograph_testkit::{eventually, secs};
use metrics::{Counter, Gauge, GaugeFn, Histogram, Key, KeyName, Metadata, SharedString, Unit};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    simulate,
    support::{
        cluster::{Cluster, NODES, TEST_TIMEOUT, deadline},
        device::{Device, WINDOW},
    },
};

/// A gauge that adds up the values that it is set to.
struct SummingGauge(Arc<AtomicU64>);

impl GaugeFn for SummingGauge {
    fn increment(&self, _: f64) {}

    fn decrement(&self, _: f64) {}

    fn set(&self, value: f64) {
        self.0.fetch_add(value as u64, Ordering::Relaxed);
    }
}

/// Records the sum of each metric over all nodes of a simulation.
#[derive(Default)]
struct Sums(Mutex<BTreeMap<String, Arc<AtomicU64>>>);

impl Sums {
    fn cell(&self, name: &str) -> Arc<AtomicU64> {
        let name = name.trim_start_matches("heliograph_cluster_");
        Arc::clone(self.0.lock().entry(name.to_owned()).or_default())
    }

    /// Returns the accepted, delivered, acknowledged, expired and rejected messages.
    fn counters(&self) -> [u64; 5] {
        ["accepted", "delivered", "acknowledged", "expired", "rejected"]
            .map(|event| self.cell(&format!("messages_{event}_total")).load(Ordering::Relaxed))
    }

    /// Waits until the gauges add up to the expected waiting messages and under-replicated shards.
    async fn wait_for_gauges(&self, expected: [u64; 2]) {
        let cells = ["waiting_messages", "under_replicated_shards"].map(|name| self.cell(name));
        let take = || cells.each_ref().map(|cell| cell.swap(0, Ordering::Relaxed));
        eventually("the gauges have the expected sums", TEST_TIMEOUT, async || {
            take();
            // Each node sets each gauge once per second.
            sleep(secs(1)).await;
            take() == expected
        })
        .await;
    }
}

impl metrics::Recorder for Sums {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.cell(key.name()))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(Arc::new(SummingGauge(self.cell(key.name()))))
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

#[test]
fn sim_traffic_is_counted_once_across_replicas_failover_and_log_replay() {
    let sums = &Sums::default();
    let _guard = metrics::set_default_local_recorder(sums);
    simulate(1, |seed| async move {
        let mut cluster = Cluster::start(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        for (node, id) in [(0, "a"), (1, "b"), (2, "c"), (1, "a")] {
            alice.send(&cluster, node, &bob, id).await.unwrap();
        }
        let message = alice.message(&bob, "a", Priority::Normal);
        let conflict = NewMessage { content: "other".into(), ..message };
        let rejected = cluster.relay(2).send(conflict, deadline()).await;
        assert_eq!(rejected, Err(RelayError::MessageConflict));
        let message = bob.message(&alice, "short", Priority::Normal);
        let short = NewMessage { ttl: Some(Duration::from_millis(1)), ..message };
        cluster.relay(0).send(short, deadline()).await.unwrap();
        let mut connection = bob.connect(&cluster, 1, WINDOW).await;
        connection.wait_for_messages(3).await;
        assert_eq!(bob.acknowledge(&cluster, 2, &["a"]).await, 1);

        sleep(secs(3)).await;
        assert_eq!(sums.counters(), [4, 3, 1, 1, 1]);
        let status = cluster.node(0).admin().status(deadline()).await.unwrap();
        let (traffic, backlog) = (status.traffic.unwrap(), status.backlog.unwrap());
        assert_eq!((traffic.accepted, traffic.delivered, traffic.acknowledged), (4, 3, 1));
        assert_eq!((traffic.expired, traffic.rejected, traffic.connections), (1, 1, 1));
        assert!(traffic.latency_p50_us.is_some());
        assert_eq!((backlog.messages, backlog.oldest_age_seconds), (2, 3));
        sums.wait_for_gauges([2, 0]).await;
        drop(connection);

        // A former leader that still runs must stop reporting its shards.
        let leader = cluster.wait_for_leader(&bob.id).await;
        cluster.node(leader).drain(secs(5)).await;
        assert_ne!(cluster.wait_for_leader(&bob.id).await, leader);
        sums.wait_for_gauges([2, 0]).await;

        cluster.crash(leader);
        let shards = status.groups.len() as u64 - 1;
        sums.wait_for_gauges([2, shards]).await;

        // After all nodes have crashed, each one replays its log and counts its messages again.
        (0..NODES).filter(|node| *node != leader).for_each(|node| cluster.crash(node));
        sleep(secs(1)).await;
        for node in 0..NODES {
            cluster.start_node(node).await;
        }
        cluster.wait_until_ready().await;
        sums.wait_for_gauges([2, 0]).await;
        assert_eq!(sums.counters(), [4, 3, 1, 1, 1]);
    });
}

#[test]
#[ignore = "slow"]
fn sim_mass_expiry_is_fast_while_messages_keep_arriving() {
    const MESSAGES: u64 = 2_000;
    let sums = &Sums::default();
    let _guard = metrics::set_default_local_recorder(sums);
    simulate(1, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let (expires_at, expired_before) = (Instant::now() + secs(10), sums.counters()[3]);
        for first in (0..MESSAGES).step_by(200) {
            let sends = (first..first + 200).map(async |number| {
                let message = alice.message(&bob, &number.to_string(), Priority::Normal);
                let message = NewMessage { ttl: Some(expires_at - Instant::now()), ..message };
                cluster.relay(0).send(message, deadline()).await.unwrap();
            });
            join_all(sends).await;
        }
        sleep_until(expires_at).await;
        for number in 0..200 {
            alice.send(&cluster, 0, &bob, &format!("later-{number}")).await.unwrap();
        }
        sleep_until(expires_at + secs(2)).await;
        assert_eq!(sums.counters()[3] - expired_before, MESSAGES);

        // Each node reports the configured window, because no table is full.
        let gauges = ["dedup_window_seconds", "dedup_entries"].map(|name| sums.cell(name));
        gauges.iter().for_each(|gauge| gauge.store(0, Ordering::Relaxed));
        sleep(secs(1)).await;
        let [window, entries] = gauges.map(|gauge| gauge.load(Ordering::Relaxed) / NODES as u64);
        assert_eq!((window, entries), (3_600, MESSAGES + 200));
    });
}
