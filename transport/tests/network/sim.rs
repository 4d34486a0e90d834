//! Tests specific to the simulated network: partitions, crashes and determinism.

use std::{sync::Arc, time::Duration};

use crate::support::{
    Harness, Observed, SimHarness,
    harness::{TestNode, connected_pair},
    test_deadline, wait_for,
};
use bytes::Bytes;
use heliograph_transport::{
    CallError, Distance, Lane, Network, NodeId, NotifyError, PeerEvent, SimConfig, SimFabric,
};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::{Instant, advance, sleep};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);

/// Marks a crash in a node's event log.
const CRASHED: &str = "crashed";

fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

async fn next_peer_event(node: &mut TestNode) -> PeerEvent {
    match wait_for(&mut node.observed, |observed| matches!(observed, Observed::Peer(_))).await {
        Observed::Peer(event) => event,
        _ => unreachable!("the predicate matches only peer events"),
    }
}

#[tokio::test(start_paused = true)]
async fn call_between_zones_takes_their_round_trip_time() {
    let mut harness = SimHarness::new(1_000);
    let (one, _two) = connected_pair(&mut harness).await;
    harness.fabric.reconfigure(|config| {
        (config.spike_probability, config.loss_probability) = (0.0, 0.0);
    });
    for (a, b, distance) in Distance::three_regions() {
        harness.fabric.set_distance(a, b, distance);
    }
    for (zones, expected_ms) in [(["a", "a"], 0), (["b", "a"], 30), (["b", "c"], 150)] {
        harness.fabric.set_zone(ONE, zones[0]);
        harness.fabric.set_zone(TWO, zones[1]);
        let started_at = Instant::now();
        one.network.call(TWO, Lane::Urgent, bytes("ping"), test_deadline()).await.unwrap();
        let reported = one.network.round_trip_time(TWO).unwrap();
        for time in [started_at.elapsed(), reported.smoothed, reported.minimum] {
            assert!((expected_ms..expected_ms + 13).contains(&time.as_millis()), "{time:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn short_partition_delays_frames_without_loss() {
    let mut harness = SimHarness::new(1_000);
    let (one, mut two) = connected_pair(&mut harness).await;
    harness.fabric.partition(ONE, TWO);
    let partitioned_at = Instant::now();
    for number in 0..100u8 {
        one.network.notify(TWO, Lane::Urgent, vec![number].into()).unwrap();
    }
    let call = tokio::spawn(one.network.call(TWO, Lane::Urgent, bytes("late"), test_deadline()));
    sleep(Duration::from_secs(3)).await;
    assert!(!call.is_finished());
    assert!(one.network.is_connected(TWO) && two.network.is_connected(ONE));
    harness.fabric.heal();
    assert_eq!(call.await.unwrap().unwrap(), bytes("late"));
    assert!(partitioned_at.elapsed() > Duration::from_secs(3));
    for number in 0..100u8 {
        let notification =
            wait_for(&mut two.observed, |observed| matches!(observed, Observed::Notification(..)))
                .await;
        assert_eq!(notification, Observed::Notification(ONE, Lane::Urgent, vec![number].into()));
    }
}

#[tokio::test(start_paused = true)]
async fn long_partition_disconnects_without_tripwire_and_reconnects_after_heal() {
    let mut harness = SimHarness::new(1_000);
    let (mut one, mut two) = connected_pair(&mut harness).await;
    harness.fabric.partition(ONE, TWO);
    let call = one.network.call(TWO, Lane::Urgent, bytes("lost"), test_deadline());
    assert_eq!(next_peer_event(&mut one).await, PeerEvent::Disconnected(TWO));
    assert_eq!(next_peer_event(&mut two).await, PeerEvent::Disconnected(ONE));
    assert!(matches!(call.await, Err(CallError::ConnectionLost(TWO))));
    let notification = one.network.notify(TWO, Lane::Urgent, bytes("no"));
    assert_eq!(notification, Err(NotifyError::NotConnected(TWO)));
    harness.fabric.heal();
    assert_eq!(next_peer_event(&mut one).await, PeerEvent::Connected(TWO));
    assert_eq!(next_peer_event(&mut two).await, PeerEvent::Connected(ONE));
    one.network.call(TWO, Lane::Urgent, bytes("again"), test_deadline()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn one_way_partition_allows_reverse_traffic() {
    let mut harness = SimHarness::new(1_000);
    let (mut one, mut two) = connected_pair(&mut harness).await;
    harness.fabric.partition_one_way(ONE, TWO);
    two.network.notify(ONE, Lane::Urgent, bytes("passes")).unwrap();
    wait_for(&mut one.observed, |observed| {
        *observed == Observed::Notification(TWO, Lane::Urgent, bytes("passes"))
    })
    .await;
    one.network.notify(TWO, Lane::Urgent, bytes("stays")).unwrap();
    // The partition blocks only traffic from node 1 to node 2. Node 2 receives nothing, so it
    // reaches its idle timeout first. It then stops sending, so node 1 times out later.
    assert_eq!(next_peer_event(&mut two).await, PeerEvent::Disconnected(ONE));
    assert!(one.network.is_connected(TWO));
    assert_eq!(next_peer_event(&mut one).await, PeerEvent::Disconnected(TWO));
    assert!(two.observed.try_recv().is_err());
}

#[tokio::test(start_paused = true)]
async fn crash_breaks_tripwires_and_cancels_calls() {
    let mut harness = SimHarness::new(1_000);
    let (mut one, mut two) = connected_pair(&mut harness).await;
    let lost = one.network.call(TWO, Lane::Urgent, bytes("wait"), test_deadline());
    let outbound = two.network.call(ONE, Lane::Urgent, bytes("wait"), test_deadline());
    wait_for(&mut two.observed, |observed| matches!(observed, Observed::Call(..))).await;
    let crashed_at = Instant::now();
    harness.fabric.crash(TWO);
    assert_eq!(next_peer_event(&mut one).await, PeerEvent::TripwireBroken(TWO));
    assert_eq!(next_peer_event(&mut one).await, PeerEvent::Disconnected(TWO));
    assert!(crashed_at.elapsed() < Duration::from_secs(1));
    assert!(matches!(lost.await, Err(CallError::ConnectionLost(TWO))));
    assert!(matches!(outbound.await, Err(CallError::ConnectionLost(ONE))));
    wait_for(&mut two.observed, |observed| *observed == Observed::Dropped(bytes("wait"))).await;
    let dead = two.network.call(ONE, Lane::Urgent, bytes("dead"), test_deadline()).await;
    assert!(matches!(dead, Err(CallError::NotConnected(ONE))));

    let mut restarted = harness.start_node(2, &[1]);
    assert_eq!(next_peer_event(&mut one).await, PeerEvent::Connected(TWO));
    assert_eq!(next_peer_event(&mut restarted).await, PeerEvent::Connected(ONE));
    // Calls on the old network handle of the crashed process must not affect the restarted process
    // with the same node id.
    two.network.shutdown().await;
    two.network.set_peers(Vec::new());
    restarted.network.call(ONE, Lane::Urgent, bytes("alive"), test_deadline()).await.unwrap();
    assert!(!two.network.is_connected(ONE));
}

#[tokio::test(start_paused = true)]
async fn crash_behind_partition_does_not_break_tripwire() {
    let mut harness = SimHarness::new(1_000);
    let (mut one, _two) = connected_pair(&mut harness).await;
    harness.fabric.isolate(TWO);
    harness.fabric.crash(TWO);
    let restarted = harness.start_node(2, &[1]);
    assert_eq!(next_peer_event(&mut one).await, PeerEvent::Disconnected(TWO));
    sleep(Duration::from_secs(20)).await;
    assert!(one.observed.try_recv().is_err(), "the node should stay isolated after a restart");
    harness.fabric.heal();
    assert_eq!(next_peer_event(&mut one).await, PeerEvent::Connected(TWO));
    drop(restarted);
}

#[tokio::test(start_paused = true)]
async fn full_lane_rejects_frames_until_drained() {
    let config = SimConfig { max_lane_frames: 10, ..SimConfig::default() };
    let mut harness = SimHarness { fabric: SimFabric::with_config(1, config) };
    let (one, mut two) = connected_pair(&mut harness).await;
    harness.fabric.partition(ONE, TWO);
    for _ in 0..10 {
        one.network.notify(TWO, Lane::Urgent, bytes("fits")).unwrap();
    }
    let notification = one.network.notify(TWO, Lane::Urgent, bytes("too many"));
    assert_eq!(notification, Err(NotifyError::Overloaded(TWO)));
    let call = one.network.call(TWO, Lane::Urgent, bytes("too many"), test_deadline()).await;
    assert!(matches!(call, Err(CallError::Overloaded(TWO))));
    one.network.notify(TWO, Lane::Shared(0), bytes("other lane")).unwrap();
    harness.fabric.heal();
    for _ in 0..11 {
        wait_for(&mut two.observed, |observed| matches!(observed, Observed::Notification(..)))
            .await;
    }
    one.network.call(TWO, Lane::Urgent, bytes("room"), test_deadline()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn packet_loss_delays_frames_and_preserves_order() {
    let mut harness = SimHarness::new(1_000);
    let (one, mut two) = connected_pair(&mut harness).await;
    harness.fabric.reconfigure(|config| config.loss_probability = 0.5);
    let start = Instant::now();
    for number in 0..200u8 {
        one.network.notify(TWO, Lane::Bulk, vec![number].into()).unwrap();
    }
    for number in 0..200u8 {
        let notification =
            wait_for(&mut two.observed, |observed| matches!(observed, Observed::Notification(..)))
                .await;
        assert_eq!(notification, Observed::Notification(ONE, Lane::Bulk, vec![number].into()));
    }
    assert!(start.elapsed() > SimConfig::default().retransmit_timeout);
}

/// Runs three simulated nodes with random traffic and faults. Returns each node's event log and a
/// hash of all simulation events.
async fn run_random_faults(seed: u64) -> (Vec<Vec<String>>, u64) {
    let mut harness = SimHarness { fabric: SimFabric::new(seed) };
    let mut rng = StdRng::seed_from_u64(seed);
    let ids = [1, 2, 3];
    let mut nodes: Vec<TestNode> = ids.iter().map(|&id| harness.start_node(id, &ids)).collect();
    let mut logs = vec![Vec::new(); ids.len()];
    let mut calls = Vec::new();
    for step in 0..300u32 {
        let (from, to) = (rng.random_range(0..3), NodeId(rng.random_range(1..=3)));
        match rng.random_range(0..100) {
            0..=1 => harness.fabric.partition(nodes[from].id, to),
            2..=3 => harness.fabric.partition_one_way(nodes[from].id, to),
            4..=6 => harness.fabric.heal(),
            7 => {
                harness.fabric.crash(nodes[from].id);
                let mut dead =
                    std::mem::replace(&mut nodes[from], harness.start_node(ids[from], &ids));
                drain(&mut dead, &mut logs[from]);
                logs[from].push(CRASHED.to_owned());
            }
            8..=40 => {
                let payload = step.to_be_bytes().to_vec().into();
                let sent = nodes[from].network.notify(to, Lane::Shared(step % 3), payload);
                logs[from].push(format!("notify {step} {sent:?}"));
            }
            _ => {
                let request = if rng.random_bool(0.1) { "wait" } else { "ping" };
                let deadline = Instant::now() + Duration::from_secs(rng.random_range(1..20));
                let call = nodes[from].network.call(to, Lane::Urgent, bytes(request), deadline);
                calls.push((from, step, tokio::spawn(call)));
            }
        }
        advance(Duration::from_millis(rng.random_range(0..200))).await;
    }
    for (from, step, call) in calls {
        let result = call.await.unwrap();
        logs[from].push(format!("call {step} {result:?}"));
    }
    for (node, log) in nodes.iter_mut().zip(&mut logs) {
        drain(node, log);
    }
    (logs, harness.fabric.trace_hash())
}

fn drain(node: &mut TestNode, log: &mut Vec<String>) {
    while let Ok(observed) = node.observed.try_recv() {
        log.push(format!("{observed:?}"));
    }
}

fn run_random_faults_in_new_runtime(seed: u64) -> (Vec<Vec<String>>, u64) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    runtime.block_on(run_random_faults(seed))
}

#[test]
fn run_is_determined_by_seed() {
    let mut traces = Vec::new();
    for seed in 0..20 {
        let (first, second) =
            (run_random_faults_in_new_runtime(seed), run_random_faults_in_new_runtime(seed));
        assert_eq!(first, second, "seed {seed}");
        traces.push(first.1);
    }
    traces.sort_unstable();
    traces.dedup();
    assert_eq!(traces.len(), 20);
}

#[test]
fn connect_and_disconnect_events_alternate_under_random_faults() {
    for seed in 100..160 {
        let (logs, _) = run_random_faults_in_new_runtime(seed);
        for log in logs {
            for peer in [1, 2, 3] {
                let connected = format!("Peer(Connected(n{peer}))");
                let disconnected = format!("Peer(Disconnected(n{peer}))");
                let mut is_connected = false;
                for line in &log {
                    if line == CRASHED {
                        is_connected = false;
                    } else if *line == connected {
                        assert!(!is_connected, "seed {seed}: {log:?}");
                        is_connected = true;
                    } else if *line == disconnected {
                        assert!(is_connected, "seed {seed}: {log:?}");
                        is_connected = false;
                    }
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn event_loop_exits_when_last_handle_is_dropped() {
    let fabric = SimFabric::new(3);
    let network: Arc<dyn Network> = fabric.start_node(ONE);
    let metrics = tokio::runtime::Handle::current().metrics();
    assert_eq!(metrics.num_alive_tasks(), 1);
    drop((fabric, network));
    tokio::task::yield_now().await;
    assert_eq!(metrics.num_alive_tasks(), 0);
}

/// A handler that owns its network and uses it while it is dropped.
struct NetworkOwner(std::sync::OnceLock<Arc<dyn Network>>);

impl heliograph_transport::Handler for NetworkOwner {
    fn call(
        self: Arc<Self>,
        _from: NodeId,
        _lane: Lane,
        request: Bytes,
        _deadline: Instant,
    ) -> heliograph_transport::BoxFuture<'static, Option<Bytes>> {
        Box::pin(std::future::ready(Some(request)))
    }

    fn notify(&self, _from: NodeId, _lane: Lane, _payload: Bytes) {}

    fn on_peer_event(&self, _event: PeerEvent) {}
}

impl Drop for NetworkOwner {
    fn drop(&mut self) {
        if let Some(network) = self.0.get() {
            assert!(!network.is_connected(TWO));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn crash_releases_handler_that_owns_its_network() {
    let fabric = SimFabric::new(4);
    let network: Arc<dyn Network> = fabric.start_node(ONE);
    let owner = Arc::new(NetworkOwner(std::sync::OnceLock::new()));
    assert!(owner.0.set(Arc::clone(&network)).is_ok());
    let weak = Arc::downgrade(&owner);
    network.serve(owner);
    drop(network);
    assert!(weak.upgrade().is_some());
    fabric.crash(ONE);
    assert!(weak.upgrade().is_none());
}
