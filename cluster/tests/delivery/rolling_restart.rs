//! A rolling restart under traffic, in simulated time: no request waits for a second.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use heliograph_cluster_api::{FetchOptions, Relay, RelayError, model::Priority};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::{
    simulate,
    support::{
        cluster::{Cluster, NODES, deadline, eventually},
        device::{Device, by_id, ids},
    },
};

/// What no request may take: the promise.
const MAX_LATENCY: Duration = Duration::from_secs(1);
/// Pairs of sender and recipient: their mailboxes lie in all of the four shards, and a third of them
/// enters at each node.
const PAIRS: usize = 12;
/// The least that traffic flows between two restarts: leaderships return in the meantime.
const RESTART_INTERVAL: Duration = Duration::from_secs(12);
/// Between two messages of a pair.
const SEND_INTERVAL: Duration = Duration::from_millis(50);

/// Where a node is entered; held by each request under way.
type Endpoint = Arc<Arc<dyn Relay>>;
/// The nodes' doors; `None` from when a node lets its clients go until it is ready.
type Endpoints = Arc<Mutex<Vec<Option<Endpoint>>>>;

/// The longest that a request of each kind took, and how many messages made their way.
#[derive(Debug, Default)]
struct MaxLatencies {
    send: Duration,
    receive: Duration,
    acknowledge: Duration,
    messages: usize,
}

/// Asks at `home`, else at the next node that is open, until there is an answer.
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
            open.next().expect("two nodes are always there")
        };
        match request(endpoint).await {
            Ok(response) => {
                *max_latency = (*max_latency).max(started.elapsed());
                return response;
            }
            Err(error) => assert!(error.is_retryable(), "{error}"),
        }
        assert!(started.elapsed() < MAX_LATENCY * 60, "no answer at all");
    }
}

/// Sends, receives and acknowledges one message after the other; each comes once, in its turn.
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
        assert_eq!(ids(&pending.await), [id.as_str()], "this one and no other");
        call_with_failover(&endpoints, preferred, &mut latencies.acknowledge, async |relay| {
            relay.acknowledge(&bob.id, vec![by_id(&id)], deadline()).await
        })
        .await;
        latencies.messages += 1;
        tokio::time::sleep(SEND_INTERVAL).await;
    }
    latencies
}

/// Restarts one node after the other.
async fn restart_each_node(cluster: &mut Cluster, endpoints: &Endpoints) {
    for node in 0..NODES {
        tokio::time::sleep(RESTART_INTERVAL).await;
        // Its clients are served while its leaderships leave; then they go, and it ends.
        cluster.node(node).drain(Duration::from_secs(5)).await;
        let endpoint = endpoints.lock()[node].take().expect("it was open");
        // What is under way is answered before a process ends its clients' port.
        eventually("requests end", || Arc::strong_count(&endpoint) == 1).await;
        drop(endpoint);
        cluster.stop(node).await;
        cluster.start_node(node).await;
        cluster.wait_until_ready().await;
        endpoints.lock()[node] = Some(Arc::new(cluster.relay(node)));
    }
    tokio::time::sleep(RESTART_INTERVAL).await;
}

#[test]
#[ignore = "takes a minute or more: .ci/night runs it"]
fn sim_rolling_restart_keeps_latency_below_one_second() {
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
            // Simulated time knows no busy machine.
            let max_latency = latencies.send.max(latencies.receive).max(latencies.acknowledge);
            assert!(max_latency < MAX_LATENCY, "{latencies:?}");
            assert!(latencies.messages > 300, "{latencies:?}");
        }
    });
}
