//! Harnesses that create QUIC and simulated networks for the contract tests.

use std::{
    collections::BTreeMap,
    io::ErrorKind,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use heliograph_transport::{
    BindError, Capabilities, Network, NodeId, PeerEvent, QuicConfig, QuicLimits, QuicNetwork,
    SimConfig, SimFabric,
};
use tokio::{sync::mpsc, time::Instant};

use super::{Observed, TestHandler, certs::TestCa, test_deadline, wait_for};

pub const CLUSTER: [u8; 16] = *b"contract-cluster";

/// A node under test.
pub struct TestNode {
    pub id: NodeId,
    pub network: Arc<dyn Network>,
    pub handler: Arc<TestHandler>,
    pub observed: mpsc::UnboundedReceiver<Observed>,
}

impl TestNode {
    /// Waits until the node receives the given peer event.
    pub async fn wait_for_event(&mut self, event: PeerEvent) {
        wait_for(&mut self.observed, |observed| *observed == Observed::Peer(event)).await;
    }
}

/// Creates test networks of one implementation.
pub trait Harness {
    /// Creates a harness whose nodes serve at most `max_calls_per_peer` concurrent calls per peer.
    fn new(max_calls_per_peer: usize) -> Self;

    /// Creates a network for node `id`, without calling `Network::serve` on it. A node id may be
    /// reused after its previous network has stopped.
    fn network(&mut self, id: NodeId) -> Arc<dyn Network> {
        let capabilities = test_capabilities();
        self.network_with(id, capabilities)
    }

    /// Creates a network for node `id` with custom capabilities. It is not serving yet.
    fn network_with(&mut self, id: NodeId, capabilities: Capabilities) -> Arc<dyn Network>;

    /// Returns the listen address of node `id`.
    fn address(&self, id: NodeId) -> String;

    /// Starts a serving node with the given peers.
    fn start_node(&mut self, id: u16, peers: &[u16]) -> TestNode {
        self.start_node_with(id, peers, test_capabilities())
    }

    /// Starts a serving node with the given peers and custom capabilities.
    fn start_node_with(&mut self, id: u16, peers: &[u16], capabilities: Capabilities) -> TestNode {
        let id = NodeId(id);
        let network = self.network_with(id, capabilities);
        let (handler, observed) = TestHandler::new();
        network.serve(Arc::clone(&handler) as _);
        let node = TestNode { id, network, handler, observed };
        self.set_peers(&node, peers);
        node
    }

    /// Sets the peers of a node.
    fn set_peers(&self, node: &TestNode, peers: &[u16]) {
        let peers = peers.iter().map(|&peer| (NodeId(peer), self.address(NodeId(peer))));
        node.network.set_peers(peers.collect());
    }
}

/// Returns this release's capabilities for a test node, with the feature bits `0b101`. Each call
/// uses a new boot id, so peers see each result as a different process.
pub fn test_capabilities() -> Capabilities {
    static NEXT_BOOT_ID: AtomicU64 = AtomicU64::new(1);
    Capabilities::new(NEXT_BOOT_ID.fetch_add(1, Ordering::Relaxed), 5)
}

/// Starts nodes 1 and 2 and waits until each reports the other as connected.
pub async fn connected_pair<H: Harness>(harness: &mut H) -> (TestNode, TestNode) {
    let mut one = harness.start_node(1, &[]);
    let mut two = harness.start_node(2, &[1]);
    harness.set_peers(&one, &[2]);
    one.wait_for_event(PeerEvent::Connected(two.id)).await;
    two.wait_for_event(PeerEvent::Connected(one.id)).await;
    (one, two)
}

pub struct QuicHarness {
    ca: TestCa,
    addresses: BTreeMap<NodeId, SocketAddr>,
    max_calls_per_peer: usize,
}

impl QuicHarness {
    /// Binds a QUIC network for node `id` with the given limits and capabilities.
    pub fn bind_with(
        &mut self,
        id: NodeId,
        limits: QuicLimits,
        capabilities: Capabilities,
    ) -> Arc<QuicNetwork> {
        let listen = self.addresses.get(&id).copied();
        let deadline = test_deadline();
        let network = loop {
            let config = QuicConfig {
                node: id,
                cluster_id: CLUSTER,
                listen: listen.unwrap_or_else(|| "127.0.0.1:0".parse().unwrap()),
                identity: self.ca.issue_for_node(id, CLUSTER),
                limits: limits.clone(),
                capabilities: capabilities.clone(),
            };
            match QuicNetwork::bind(config) {
                Ok(network) => break network,
                // The node's previous network may still hold the port, because its sockets close
                // shortly after its shutdown. Retry until the port is free.
                Err(BindError::Socket { source, .. })
                    if source.kind() == ErrorKind::AddrInUse && Instant::now() < deadline =>
                {
                    std::thread::yield_now();
                }
                Err(error) => panic!("{error}"),
            }
        };
        self.addresses.insert(id, network.local_addr());
        network
    }

    /// Creates a harness with an existing CA, so that its nodes can connect to those of another
    /// harness.
    pub fn with_ca(ca: TestCa, max_calls_per_peer: usize) -> Self {
        Self { ca, addresses: BTreeMap::new(), max_calls_per_peer }
    }

    pub fn into_ca(self) -> TestCa {
        self.ca
    }

    pub fn ca(&self) -> &TestCa {
        &self.ca
    }

    pub fn socket_address(&self, id: NodeId) -> SocketAddr {
        self.addresses[&id]
    }
}

impl Harness for QuicHarness {
    fn new(max_calls_per_peer: usize) -> Self {
        Self::with_ca(TestCa::new(), max_calls_per_peer)
    }

    fn network_with(&mut self, id: NodeId, capabilities: Capabilities) -> Arc<dyn Network> {
        let limits =
            QuicLimits { max_calls_per_peer: self.max_calls_per_peer, ..QuicLimits::default() };
        self.bind_with(id, limits, capabilities)
    }

    fn address(&self, id: NodeId) -> String {
        self.addresses[&id].to_string()
    }
}

pub struct SimHarness {
    pub fabric: SimFabric,
}

impl Harness for SimHarness {
    fn new(max_calls_per_peer: usize) -> Self {
        let config = SimConfig { max_calls_per_peer, ..SimConfig::default() };
        Self { fabric: SimFabric::with_config(7, config) }
    }

    fn network_with(&mut self, id: NodeId, capabilities: Capabilities) -> Arc<dyn Network> {
        self.fabric.start_node_with(id, capabilities)
    }

    fn address(&self, id: NodeId) -> String {
        format!("sim:{id}")
    }
}
