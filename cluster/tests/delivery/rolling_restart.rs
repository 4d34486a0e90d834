//! Checks that no request takes 1 s or more during a rolling restart under traffic, in simulated
//! time.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use heliograph_cluster_api::{FetchOptions, Relay, RelayError, model::Priority};
use heliograph_testkit::eventually;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::{
    simulate,
    support::{
        cluster::{Cluster, NODES, TEST_TIMEOUT, deadline},
        device::{Device, by_id, ids},
    },
};

/// Guaranteed upper bound on request latency during a rolling restart.
const MAX_LATENCY: Duration = Duration::from_secs(1);
/// Number of client pairs, each with one sender and one recipient. With 12 pairs, all 4 shards hold
/// mailboxes, and each node serves 4 pairs.
const PAIRS: usize = 12;
/// Minimum time between two restarts, during which leaderships are rebalanced.
const RESTART_INTERVAL: Duration = Duration::from_secs(12);
/// Interval at which each sender sends a message to its recipient.
const SEND_INTERVAL: Duration = Duration::from_millis(50);

/// A node's client endpoint. Each request in flight holds a reference to it.
type Endpoint = Arc<Arc<dyn Relay>>;
/// The client endpoint of each node. An entry is `None` from the time the node disconnects its
/// clients until the node is ready again.
type Endpoints = Arc<Mutex<Vec<Option<Endpoint>>>>;

/// The highest latencies that one sender and its recipient measured for sending, receiving and
/// acknowledging. Also counts the delivered messages.
#[derive(Debug, Default)]
struct MaxLatencies {
    send: Duration,
    receive: Duration,
    acknowledge: Duration,
    messages: usize,
}

/// Sends a request to the preferred node or the next available one, retrying until it succeeds.
async fn call_with_failover<T>(
    endpoints: &Endpoints,
    preferred: usize,
    max_latency: &mut Duration,
    request: impl AsyncFn(Endpoint) -> Result<T, RelayError>,
) -> T {
    let started = Instant::now();
    loop {
        let endpoint = {
            let endpoints = endpoints.lock();
            let mut open =
                (0..NODES).filter_map(|step| endpoints[(preferred + step) % NODES].clone());
            open.next().expect("at most one node is down at a time")
        };
        match request(endpoint).await {
            Ok(response) => {
                *max_latency = (*max_latency).max(started.elapsed());
                return response;
            }
            Err(error) => assert!(error.is_retryable(), "{error}"),
        }
        assert!(started.elapsed() < MAX_LATENCY * 60, "the request did not succeed within 60 s");
    }
}

/// Sends, receives and acknowledges messages one at a time, and checks that each arrives once and
/// in order.
async fn run_traffic(
    endpoints: Endpoints,
    preferred: usize,
    (alice, bob): (Device, Device),
    stop: CancellationToken,
) -> MaxLatencies {
    let mut latencies = MaxLatencies::default();
    while !stop.is_cancelled() {
        let id = format!("m{}", latencies.messages);
        let seq = call_with_failover(&endpoints, preferred, &mut latencies.send, async |relay| {
            relay.send(alice.message(&bob, &id, Priority::Normal), deadline()).await
        });
        assert_eq!(seq.await.seq, latencies.messages as u64 + 1);
        let fetch = FetchOptions { limit: 100, wait: Duration::ZERO, after: None };
        let pending =
            call_with_failover(&endpoints, preferred, &mut latencies.receive, async |relay| {
                relay.receive(&bob.id, fetch, deadline()).await
            });
        assert_eq!(ids(&pending.await), [id.as_str()], "only the latest message should be pending");
        call_with_failover(&endpoints, preferred, &mut latencies.acknowledge, async |relay| {
            relay.acknowledge(&bob.id, vec![by_id(&id)], deadline()).await
        })
        .await;
        latencies.messages += 1;
        tokio::time::sleep(SEND_INTERVAL).await;
    }
    latencies
}

/// Drains and restarts each node in turn.
async fn restart_each_node(cluster: &mut Cluster, endpoints: &Endpoints) {
    for node in 0..NODES {
        tokio::time::sleep(RESTART_INTERVAL).await;
        // First move the leadership of all Raft groups to other nodes, while this node still serves
        // its clients. Then disconnect the clients and stop the node.
        cluster.node(node).drain(Duration::from_secs(5)).await;
        let endpoint = endpoints.lock()[node].take().expect("the node's endpoint should be open");
        // Wait until the node has completed its requests in flight, as a production node does
        // before it closes its client port.
        eventually("the requests in flight complete", TEST_TIMEOUT, async || {
            Arc::strong_count(&endpoint) == 1
        })
        .await;
        drop(endpoint);
        cluster.stop(node).await;
        cluster.start_node(node).await;
        cluster.wait_until_ready().await;
        endpoints.lock()[node] = Some(Arc::new(cluster.relay(node)));
    }
    tokio::time::sleep(RESTART_INTERVAL).await;
}

#[test]
#[ignore = "takes over a minute; run by .ci/night"]
fn nightly_sim_rolling_restart_keeps_latency_below_one_second() {
    simulate(36, |seed| async move {
        let mut cluster = Cluster::start(seed).await;
        let open = (0..NODES).map(|node| Some(Arc::new(cluster.relay(node)))).collect();
        let endpoints: Endpoints = Arc::new(Mutex::new(open));
        let stop = CancellationToken::new();
        let mut pairs = Vec::new();
        for pair in 0..PAIRS {
            let alice = Device::register(&cluster, 0, &format!("alice-{pair}")).await;
            let bob = Device::register(&cluster, 0, &format!("bob-{pair}")).await;
            pairs.push(run_traffic(endpoints.clone(), pair % NODES, (alice, bob), stop.clone()));
        }
        let rolling = async {
            restart_each_node(&mut cluster, &endpoints).await;
            stop.cancel();
        };
        let (all, ()) = tokio::join!(join_all(pairs), rolling);
        for latencies in all {
            // The latency limit needs no safety margin. The test uses simulated time, which a busy
            // machine does not affect.
            let max_latency = latencies.send.max(latencies.receive).max(latencies.acknowledge);
            assert!(max_latency < MAX_LATENCY, "{latencies:?}");
            assert!(latencies.messages > 300, "{latencies:?}");
        }
    });
}
