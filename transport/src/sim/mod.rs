//! A deterministic simulated network that runs many nodes in one runtime.
//!
//! [`SimFabric`] connects the nodes and injects faults. [`SimNetwork`] implements
//! [`crate::Network`] for one node, and behaves like the QUIC implementation:
//!
//! - Payloads on the same lane (stream) arrive in order or not at all. A lost packet delays later
//!   payloads.
//! - A partition delays frames until it is removed or the connection times out.
//! - When a node crashes, its peers detect the crash immediately, unless a partition separates them
//!   from the node.
//! - Peers reconnect to a restarted node with the same backoff as over QUIC.
//!
//! A node's handler lives until the node crashes, shuts down or drops its [`SimNetwork`]. If the
//! handler owns the network, only a crash or shutdown releases the handler.
//!
//! The simulation uses Tokio's clock. With `start_paused` on a current-thread runtime, the same
//! seed and program produce the same events. Frames are not encoded, because the codec has its own
//! tests.

mod connect;
mod event_loop;
mod guest;
mod network;
mod state;
mod traffic;

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use smart_default::SmartDefault;
use tokio::sync::Notify;

pub use self::network::SimNetwork;
use self::state::State;
use crate::{network::NodeId, protocol::Capabilities};

/// Latency, packet loss and limits of the simulated network.
///
/// The default models a slightly unreliable LAN: delays of 0.1 to 2 ms, occasional spikes and 0.1%
/// packet loss.
#[derive(Clone, Debug, SmartDefault)]
pub struct SimConfig {
    /// Minimum one-way delay.
    #[default(Duration::from_micros(100))]
    pub min_delay: Duration,
    /// Maximum normal one-way delay. Delays are uniformly distributed between the minimum and this
    /// value.
    #[default(Duration::from_millis(2))]
    pub max_delay: Duration,
    /// Probability, from 0 to 1, that a packet gets an unusually long delay (a latency spike).
    #[default(0.01)]
    pub spike_probability: f64,
    /// Maximum delay of a packet during a latency spike.
    #[default(Duration::from_millis(40))]
    pub max_spike_delay: Duration,
    /// Probability, from 0 to 1, that a packet is lost. A lost packet is retransmitted with
    /// exponential backoff, and delays the later frames on the same stream.
    #[default(0.001)]
    pub loss_probability: f64,
    /// Delay before the first retransmission of a lost packet.
    #[default(Duration::from_millis(20))]
    pub retransmit_timeout: Duration,
    /// Time without packets after which a connection closes.
    #[default(crate::quic::config::IDLE_TIMEOUT)]
    pub idle_timeout: Duration,
    /// Maximum frames in flight on one lane (a simulated stream to a peer). Further calls fail with
    /// [`crate::CallError::Overloaded`].
    #[default(crate::quic::config::MAX_LANE_FRAMES)]
    pub max_lane_frames: usize,
    /// Maximum concurrent calls that a node serves for one peer.
    #[default(crate::quic::MAX_CALLS_PER_PEER)]
    pub max_calls_per_peer: usize,
}

/// The delay and packet loss between two zones, in addition to those of [`SimConfig`].
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Distance {
    /// Round-trip time without jitter.
    pub round_trip: Duration,
    /// Maximum random delay that is added in each direction.
    pub jitter: Duration,
    /// Probability, from 0 to 1, that a packet is lost.
    pub loss_probability: f64,
}

impl Distance {
    /// Returns three regions `a`, `b` and `c`, with round-trip times of 30, 80 and 150 ms. The
    /// jitter and loss are those of a good link between data centers.
    pub fn three_regions() -> [(&'static str, &'static str, Self); 3] {
        let distance = |ms| Self {
            round_trip: Duration::from_millis(ms),
            jitter: Duration::from_millis(ms) / 50,
            loss_probability: 0.0001,
        };
        [("a", "b", distance(30)), ("a", "c", distance(80)), ("b", "c", distance(150))]
    }
}

/// The simulation state that a `SimFabric` shares with the `SimNetwork` of each node.
pub(crate) struct Inner {
    state: Mutex<State>,
    /// Wakes the simulation's event loop after a state change. The change may have scheduled an
    /// event that is due before the loop would wake by itself.
    wake: Arc<Notify>,
}

impl Inner {
    /// Runs `f` on the locked simulation state, then wakes the event loop so that it sees any new
    /// events.
    fn update<T>(&self, f: impl FnOnce(&mut State) -> T) -> T {
        let (result, dead_handlers) = {
            let mut state = self.state.lock();
            (f(&mut state), std::mem::take(&mut state.dead_handlers))
        };
        // Drop the handlers of stopped nodes only after releasing the state lock. Their destructors
        // may use the network, which takes the same lock.
        drop(dead_handlers);
        self.wake.notify_one();
        result
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.wake.notify_one();
    }
}

/// A simulated network for tests. It connects simulated nodes, and can crash nodes and create
/// network partitions.
#[derive(Clone)]
pub struct SimFabric {
    inner: Arc<Inner>,
}

impl SimFabric {
    /// Creates a fabric with the default configuration. Must be called within a Tokio runtime.
    pub fn new(seed: u64) -> Self {
        Self::with_config(seed, SimConfig::default())
    }

    /// Creates a fabric with the given configuration. Must be called within a Tokio runtime.
    pub fn with_config(seed: u64, config: SimConfig) -> Self {
        let wake = Arc::new(Notify::new());
        let state = Mutex::new(State::new(seed, config));
        let inner = Arc::new(Inner { state, wake: Arc::clone(&wake) });
        tokio::spawn(event_loop::run(Arc::downgrade(&inner), wake));
        Self { inner }
    }

    /// Starts a simulated process for node `id`. Any running process with that id is crashed first.
    pub fn start_node(&self, id: NodeId) -> Arc<SimNetwork> {
        // A real process has a random boot id, but randomness would make the simulation
        // nondeterministic. Use 0, which means that the boot id is unknown.
        self.start_node_with(id, Capabilities::new(0, 0))
    }

    /// Starts a simulated process with custom capabilities, for example those of another release.
    pub fn start_node_with(&self, id: NodeId, capabilities: Capabilities) -> Arc<SimNetwork> {
        let generation = self.inner.update(|state| state.start_node(id, capabilities));
        Arc::new(SimNetwork::new(id, generation, Arc::clone(&self.inner)))
    }

    /// Starts a second process with the id of a running node. It can only make guest calls, because
    /// peers reject a second connection for one id.
    pub fn start_duplicate(&self, id: NodeId) -> Arc<SimNetwork> {
        Arc::new(SimNetwork::new(id, guest::DUPLICATE_GENERATION, Arc::clone(&self.inner)))
    }

    /// Makes `address` resolve to node `id`, so that the node can receive guest calls.
    pub fn set_address(&self, id: NodeId, address: String) {
        self.inner.state.lock().addresses.insert(address, id);
    }

    /// Places node `id` in a zone. See [`SimFabric::set_distance`].
    pub fn set_zone(&self, id: NodeId, zone: &str) {
        self.inner.state.lock().zones.insert(id, zone.to_owned());
    }

    /// Sets the distance between two zones, for packets that are sent from now on.
    pub fn set_distance(&self, a: &str, b: &str, distance: Distance) {
        let distances = &mut self.inner.state.lock().distances;
        for (from, to) in [(a, b), (b, a)] {
            distances.entry(from.to_owned()).or_default().insert(to.to_owned(), distance);
        }
    }

    /// Kills node `id` as `kill -9` would. The node's calls and handlers stop, its peers detect the
    /// process exit, and its [`SimNetwork`] no longer works.
    pub fn crash(&self, id: NodeId) {
        self.inner.update(|state| state.crash(id));
    }

    /// Blocks traffic between two nodes in both directions.
    pub fn partition(&self, a: NodeId, b: NodeId) {
        self.inner.update(|state| {
            state.block(a, b);
            state.block(b, a);
        });
    }

    /// Blocks traffic from `from` to `to`. The reverse direction is not affected.
    pub fn partition_one_way(&self, from: NodeId, to: NodeId) {
        self.inner.update(|state| state.block(from, to));
    }

    /// Partitions a node from all other nodes, including those that start later.
    pub fn isolate(&self, id: NodeId) {
        self.inner.update(|state| state.isolate(id));
    }

    /// Isolates a node as the exit of a proxy in front of it would. The node keeps running, but
    /// both ends of each of its connections see the tripwire close.
    pub fn exit_proxy(&self, id: NodeId) {
        self.inner.update(|state| state.exit_proxy(id));
    }

    /// Removes all partitions.
    pub fn heal(&self) {
        self.inner.update(State::heal);
    }

    /// Changes the configuration for packets that are sent from now on.
    pub fn reconfigure(&self, update: impl FnOnce(&mut SimConfig)) {
        self.inner.update(|state| update(&mut state.config));
    }

    /// Returns a hash of all events so far. Tests compare it to check that a seed reproduces a run.
    pub fn trace_hash(&self) -> u64 {
        self.inner.state.lock().trace_hash()
    }
}
