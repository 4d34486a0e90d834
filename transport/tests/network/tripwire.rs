//! Tests that a node immediately detects when a peer's process is killed. Detection uses the
//! tripwire, an idle TCP connection that the kernel closes when the process exits.

use std::{
    env,
    io::{BufRead, BufReader, Write},
    process::{Child, Command, Stdio},
    sync::Arc,
    time::Duration,
};

use crate::support::{
    Harness, Observed, QuicHarness, TestHandler,
    harness::{CLUSTER, TestNode},
    test_deadline, wait_for,
};
use bytes::Bytes;
use heliograph_transport::{
    CallError, Capabilities, Identity, Lane, Network, NodeId, PeerEvent, QuicConfig, QuicLimits,
    QuicNetwork, identity::node_dns_name,
};
use tokio::time::Instant;

/// Environment variable through which the parent passes the node id to the child process.
const NODE_ENV: &str = "TRIPWIRE_NODE";
const PEER_ENV: &str = "TRIPWIRE_PEER";
const PEM_ENV: &str = "TRIPWIRE_PEM";

/// Maximum time that a node may take to detect that its peer's process was killed. Detection
/// normally takes milliseconds. The limit is below QUIC's idle timeout of 5 s, so that timeout
/// cannot make the test pass.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// Kills the child process on drop, even if the test fails.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // Ignore errors from `kill` and `wait`, because the child process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts node `id` in a child process, and returns the process and its port.
fn spawn_node(id: u16, peer: &TestNode, harness: &QuicHarness) -> (KillOnDrop, u16) {
    let names = vec![node_dns_name(NodeId(id), CLUSTER)];
    let pem = harness.ca().issue_pem(names).join("|");
    let mut child = Command::new(env::current_exe().unwrap())
        .args(["--exact", "tripwire::node_in_a_child_process", "--ignored", "--nocapture"])
        .env(NODE_ENV, id.to_string())
        .env(PEER_ENV, format!("{} {}", peer.id, harness.address(peer.id)))
        .env(PEM_ENV, pem)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let port = lines
        .map_while(Result::ok)
        .find_map(|line| line.split_once("port=").map(|(_, port)| port.parse().unwrap()))
        .expect("the child process should print its port");
    (KillOnDrop(child), port)
}

async fn assert_kill_is_detected(parent: u16, child: u16) {
    let mut harness = QuicHarness::new(10);
    let mut node = harness.start_node(parent, &[]);
    let (mut process, port) = spawn_node(child, &node, &harness);
    node.network.set_peers(vec![(NodeId(child), format!("127.0.0.1:{port}"))]);
    node.wait_for_event(PeerEvent::Connected(NodeId(child))).await;
    // Make one successful call before killing the child process, to be sure that both nodes
    // consider the connection established.
    let call = |payload: &'static str| {
        let request = Bytes::from_static(payload.as_bytes());
        node.network.call(NodeId(child), Lane::Urgent, request, test_deadline())
    };
    call("ping").await.unwrap();
    let in_flight = tokio::spawn(call("wait"));

    process.0.kill().unwrap();
    let killed_at = Instant::now();
    for event in [PeerEvent::TripwireBroken(NodeId(child)), PeerEvent::Disconnected(NodeId(child))]
    {
        let observed =
            wait_for(&mut node.observed, |observed| matches!(observed, Observed::Peer(_))).await;
        assert_eq!(observed, Observed::Peer(event));
        assert!(
            killed_at.elapsed() < DETECTION_TIMEOUT,
            "{event:?} after {:?}",
            killed_at.elapsed()
        );
    }
    assert!(matches!(in_flight.await.unwrap(), Err(CallError::ConnectionLost(_))));
    assert!(killed_at.elapsed() < DETECTION_TIMEOUT);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dialer_detects_killed_process() {
    assert_kill_is_detected(1, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acceptor_detects_killed_process() {
    assert_kill_is_detected(2, 1).await;
}

#[tokio::test]
#[ignore = "not a test: other tests run it as the child process that they kill"]
async fn node_in_a_child_process() {
    let Ok(id) = env::var(NODE_ENV) else { return };
    let pem = env::var(PEM_ENV).unwrap();
    let [chain, key, roots]: [&str; 3] = pem.split('|').collect::<Vec<_>>().try_into().unwrap();
    let network = QuicNetwork::bind(QuicConfig {
        node: NodeId(id.parse().unwrap()),
        cluster_id: CLUSTER,
        listen: "127.0.0.1:0".parse().unwrap(),
        identity: Identity::from_pem(chain.as_bytes(), key.as_bytes(), roots.as_bytes()).unwrap(),
        limits: QuicLimits::default(),
        capabilities: Capabilities::new(u64::from(std::process::id()), 0),
    })
    .unwrap();
    let (handler, mut observed) = TestHandler::new();
    network.serve(Arc::clone(&handler) as _);
    let peer = env::var(PEER_ENV).unwrap();
    let (peer, address) = peer.split_once(' ').unwrap();
    network.set_peers(vec![(NodeId(peer.parse().unwrap()), address.to_owned())]);
    println!("\nport={}", network.local_addr().port());
    std::io::stdout().flush().unwrap();
    // Keep the child process running until the test kills it. If the parent process exits first,
    // the child detects that through the closed TCP connection (tripwire) and exits too.
    while let Some(observed) = observed.recv().await {
        if matches!(observed, Observed::Peer(PeerEvent::TripwireBroken(_))) {
            return;
        }
    }
}
