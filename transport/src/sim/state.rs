//! The state of the simulated network: running nodes, connections and packets in flight.
//!
//! One lock protects the state. Calls to the nodes' handlers must not run under that lock, so they
//! are collected in [`State::actions`]. The event loop runs them in order after it releases the
//! lock.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    hash::Hasher,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use smart_default::SmartDefault;
use tokio::{sync::oneshot, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{Distance, SimConfig};
use crate::{
    backoff::Backoff,
    network::{Handler, Lane, NodeId, PeerEvent, Reply, RoundTripTime},
    protocol::{Capabilities, PeerInfo},
};

/// Maximum retransmissions of one packet. This bounds the delay at any loss probability.
const MAX_RETRANSMISSIONS: u32 = 6;

/// A request, reply or notification that travels between two simulated nodes.
pub(crate) enum Packet {
    Request { id: u64, remaining: Duration, payload: Bytes },
    Reply { id: u64, reply: Reply },
    Notification(Bytes),
}

/// A queued call to a simulated node's handler. The event loop runs it after releasing the lock on
/// the simulation state.
pub(crate) enum Action {
    Peer { to: Process, event: PeerEvent },
    Notify { to: Process, from: NodeId, lane: Lane, payload: Bytes },
    Call { to: Process, call: InboundCall, lane: Lane, request: Bytes, deadline: Instant },
}

/// A running simulated process: its handler for peer traffic, and a token (`alive`) that is
/// canceled when the process exits.
#[derive(Clone)]
pub(crate) struct Process {
    pub(crate) handler: Arc<dyn Handler>,
    pub(crate) alive: CancellationToken,
}

/// Identifies a request that a simulated node is serving, with everything needed to send the reply
/// to the caller.
#[derive(Clone, Copy)]
pub(crate) struct InboundCall {
    pub(crate) local: NodeId,
    pub(crate) from: NodeId,
    pub(super) connection: u64,
    pub(super) id: u64,
    pub(super) stream: u8,
}

/// The reason that a frame could not be sent.
pub(crate) enum SendError {
    NotConnected,
    Full,
}

/// Identifies a simulated stream by its sending node, its receiving node and its `Lane::number`.
pub(super) type StreamKey = (NodeId, NodeId, u8);

pub(super) struct Node {
    pub(super) generation: u64,
    pub(super) alive: CancellationToken,
    pub(super) handler: Option<Arc<dyn Handler>>,
    pub(super) peers: BTreeSet<NodeId>,
    pub(super) capabilities: Capabilities,
}

/// The state that one of the two nodes keeps for a simulated connection.
pub(super) struct ConnectionHalf {
    pub(super) connection: u64,
    pub(super) connected_at: Instant,
    /// The peer's negotiated protocol version and capabilities.
    pub(super) info: PeerInfo,
    /// The time at which the peer is ready to receive on this connection. No frame may arrive at
    /// the peer before this time.
    pub(super) not_before: Instant,
    pub(super) calls: BTreeMap<u64, oneshot::Sender<Reply>>,
    pub(super) inbound_calls: usize,
}

pub(super) struct InFlight {
    pub(super) arrives_at: Instant,
    pub(super) connection: u64,
    pub(super) packet: Packet,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    /// Checks whether the oldest frame in transit on this simulated stream has arrived, and
    /// delivers the frame if so.
    Stream(StreamKey),
    /// The node with the lower id starts connecting to the node with the higher id.
    Dial { low: NodeId, high: NodeId, generation: u64 },
    /// The handshake response reaches the dialer.
    ServerHello { low: NodeId, high: NodeId, generations: (u64, u64), connection: u64 },
    /// The first stream data from the connecting node reaches the accepting node, which completes
    /// the handshake.
    Accepted { low: NodeId, high: NodeId, connection: u64 },
    /// The idle timeout of the connection from node `local` to `peer` is reached. The connection
    /// closes if the partition that began at `blocked_at` still blocks traffic from `peer`.
    PartitionTimeout { local: NodeId, peer: NodeId, blocked_at: Instant },
    /// The idle timeout of the connection from node `local` to `peer` is reached, because `peer` no
    /// longer has its end open. Node `local` closes the connection.
    IdleTimeout { local: NodeId, peer: NodeId, connection: u64 },
    /// Node `local` learns that `peer` has closed the connection. `cause` records whether the
    /// peer's process exited.
    Closed { local: NodeId, peer: NodeId, connection: u64, cause: CloseCause },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CloseCause {
    ProcessExit,
    Connection,
}

#[derive(SmartDefault)]
pub(crate) struct State {
    pub(crate) config: SimConfig,
    pub(crate) actions: VecDeque<Action>,
    /// Handlers of stopped processes. They are kept here so that they can be dropped after the lock
    /// on the simulation state is released.
    pub(crate) dead_handlers: Vec<Arc<dyn Handler>>,
    #[default(StdRng::seed_from_u64(0))]
    pub(super) rng: StdRng,
    pub(super) nodes: BTreeMap<NodeId, Node>,
    /// The node that listens at each address, for guest calls.
    pub(super) addresses: BTreeMap<String, NodeId>,
    pub(super) zones: BTreeMap<NodeId, String>,
    /// The distance from each zone to the other zones.
    pub(super) distances: BTreeMap<String, BTreeMap<String, Distance>>,
    pub(super) connections: BTreeMap<(NodeId, NodeId), ConnectionHalf>,
    pub(super) streams: BTreeMap<StreamKey, VecDeque<InFlight>>,
    /// Blocked (sender, receiver) paths and the time at which each was blocked.
    blocked: BTreeMap<(NodeId, NodeId), Instant>,
    isolated: BTreeSet<NodeId>,
    /// Connection attempts in progress, keyed by (lower node id, higher node id). The value is the
    /// generation of the connecting node, a number that changes each time the node restarts.
    pub(super) dialing: BTreeMap<(NodeId, NodeId), u64>,
    pub(super) backoffs: BTreeMap<(NodeId, NodeId), Backoff>,
    events: BTreeMap<(Instant, u64), Event>,
    /// Counter from which the simulation takes unique ids for started processes, connections, calls
    /// and events.
    counter: u64,
    #[default(Instant::now())]
    start: Instant,
    /// `DefaultHasher` starts with fixed keys, so the hash is reproducible.
    pub(super) trace_hash: std::hash::DefaultHasher,
}

impl State {
    pub(crate) fn new(seed: u64, config: SimConfig) -> Self {
        Self { config, rng: StdRng::seed_from_u64(seed), ..Self::default() }
    }

    pub(crate) fn trace_hash(&self) -> u64 {
        self.trace_hash.finish()
    }

    pub(super) fn next_id(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    pub(super) fn schedule(&mut self, at: Instant, event: Event) {
        let seq = self.next_id();
        self.events.insert((at, seq), event);
    }

    fn distance(&self, from: NodeId, to: NodeId) -> Distance {
        let distance = || self.distances.get(self.zones.get(&from)?)?.get(self.zones.get(&to)?);
        distance().copied().unwrap_or_default()
    }

    /// Returns the round-trip time that QUIC would measure, without spikes and lost packets.
    pub(super) fn round_trip_time(&self, from: NodeId, to: NodeId) -> RoundTripTime {
        let Distance { round_trip, jitter, .. } = self.distance(from, to);
        let SimConfig { min_delay, max_delay, .. } = self.config;
        RoundTripTime {
            smoothed: round_trip + jitter + min_delay + max_delay,
            minimum: round_trip + min_delay * 2,
        }
    }

    /// Returns a random one-way delay for a packet, including its retransmissions.
    pub(super) fn sample_delay(&mut self, from: NodeId, to: NodeId) -> Duration {
        let (config, distance) = (&self.config, self.distance(from, to));
        let mut delay =
            self.rng.random_range(config.min_delay..=config.max_delay + distance.jitter);
        if self.rng.random_bool(config.spike_probability) {
            delay = self.rng.random_range(delay..=config.max_spike_delay.max(delay));
        }
        let loss_probability = (config.loss_probability + distance.loss_probability).min(1.0);
        let mut losses = 0;
        while losses < MAX_RETRANSMISSIONS && self.rng.random_bool(loss_probability) {
            delay += (config.retransmit_timeout + distance.round_trip) * 2u32.pow(losses);
            losses += 1;
        }
        delay + distance.round_trip / 2
    }

    pub(crate) fn start_node(&mut self, id: NodeId, capabilities: Capabilities) -> u64 {
        self.crash(id);
        for other in self.isolated.clone() {
            if other != id {
                self.block(other, id);
                self.block(id, other);
            }
        }
        self.backoffs.retain(|(low, _), _| *low != id);
        let generation = self.next_id();
        let alive = CancellationToken::new();
        let peers = BTreeSet::new();
        self.nodes.insert(id, Node { generation, alive, handler: None, peers, capabilities });
        generation
    }

    pub(crate) fn crash(&mut self, id: NodeId) {
        if let Some(node) = self.nodes.remove(&id) {
            node.alive.cancel();
            self.dead_handlers.extend(node.handler);
            self.close_all_connections(id);
        }
    }

    /// Stops node `id`, but only if it is still running the process that `generation` identifies. A
    /// node gets a new generation number each time it starts.
    pub(crate) fn stop(&mut self, id: NodeId, generation: u64) {
        if self.live_node(id, generation).is_some() {
            self.crash(id);
        }
    }

    fn close_all_connections(&mut self, id: NodeId) {
        let peers: Vec<_> = self
            .connections
            .range((id, NodeId(0))..=(id, NodeId(u16::MAX)))
            .map(|(k, _)| k.1)
            .collect();
        for peer in peers {
            self.close(id, peer, CloseCause::ProcessExit);
        }
    }

    pub(super) fn live_node(&mut self, id: NodeId, generation: u64) -> Option<&mut Node> {
        self.nodes.get_mut(&id).filter(|node| node.generation == generation)
    }

    pub(crate) fn serve(&mut self, id: NodeId, generation: u64, handler: Arc<dyn Handler>) {
        let Some(node) = self.live_node(id, generation) else { return };
        assert!(node.handler.is_none(), "serve must be called only once");
        node.handler = Some(handler);
        self.dial_missing(id);
    }

    pub(crate) fn set_peers(&mut self, id: NodeId, generation: u64, peers: BTreeSet<NodeId>) {
        let Some(node) = self.live_node(id, generation) else { return };
        let removed: Vec<_> = node.peers.difference(&peers).copied().collect();
        node.peers = peers;
        for peer in removed {
            if self.close(id, peer, CloseCause::Connection) {
                self.emit_peer_event(id, PeerEvent::Disconnected(peer));
            }
        }
        self.dial_missing(id);
    }

    pub(super) fn emit_peer_event(&mut self, id: NodeId, event: PeerEvent) {
        let Some(node) = self.nodes.get(&id) else { return };
        if let Some(handler) = &node.handler {
            let to = Process { handler: Arc::clone(handler), alive: node.alive.clone() };
            self.actions.push_back(Action::Peer { to, event });
        }
    }

    pub(crate) fn block(&mut self, from: NodeId, to: NodeId) {
        if from == to || self.blocked.contains_key(&(from, to)) {
            return;
        }
        let now = Instant::now();
        self.blocked.insert((from, to), now);
        let timeout = self.config.idle_timeout;
        self.schedule(
            now + timeout,
            Event::PartitionTimeout { local: to, peer: from, blocked_at: now },
        );
    }

    pub(crate) fn isolate(&mut self, id: NodeId) {
        self.isolated.insert(id);
        let others: Vec<_> = self.nodes.keys().copied().filter(|&other| other != id).collect();
        for other in others {
            self.block(id, other);
            self.block(other, id);
        }
    }

    pub(crate) fn heal(&mut self) {
        self.isolated.clear();
        for (from, to) in std::mem::take(&mut self.blocked).into_keys() {
            self.retransmit(from, to);
        }
    }

    fn retransmit(&mut self, from: NodeId, to: NodeId) {
        // The partition has ended, so schedule a retransmission of the frames that it blocked.
        // Discard a blocked frame if the sender has closed its connection in the meantime.
        let connection = self.connections.get(&(from, to)).map(|conn| conn.connection);
        let keys: Vec<_> =
            self.streams.range((from, to, 0)..=(from, to, u8::MAX)).map(|(key, _)| *key).collect();
        for key in keys {
            let delay = self.config.retransmit_timeout + self.sample_delay(from, to);
            let arrives_at = Instant::now() + delay;
            let stream = self
                .streams
                .get_mut(&key)
                .expect("the key was just taken from the same map of streams");
            stream.retain(|frame| Some(frame.connection) == connection);
            if let Some(first) = stream.front_mut() {
                first.arrives_at = first.arrives_at.max(arrives_at);
                let at = first.arrives_at;
                self.schedule(at, Event::Stream(key));
            }
        }
    }

    pub(super) fn is_blocked(&self, from: NodeId, to: NodeId) -> bool {
        self.blocked.contains_key(&(from, to))
    }

    /// Returns the protocol version and capabilities of `peer` as seen by node `id`, if they are
    /// connected.
    pub(crate) fn peer_info(&self, id: NodeId, generation: u64, peer: NodeId) -> Option<PeerInfo> {
        let conn = self.connections.get(&(id, peer))?;
        self.is_connected(id, generation, peer).then(|| conn.info.clone())
    }

    /// Negotiates the protocol between two nodes. Returns `None` if one is down or they have no
    /// common version.
    pub(super) fn negotiate(&self, local: NodeId, peer: NodeId) -> Option<PeerInfo> {
        let (local_node, peer_node) = (self.nodes.get(&local)?, self.nodes.get(&peer)?);
        PeerInfo::negotiate(&local_node.capabilities, peer_node.capabilities.clone()).ok()
    }

    /// Returns the time of the next scheduled event.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.events.first_key_value().map(|((at, _), _)| *at)
    }

    /// Processes the earliest simulation event that is scheduled at or before `now`. Returns
    /// `false` if there is no such event.
    pub(crate) fn step(&mut self, now: Instant) -> bool {
        let Some(entry) = self.events.first_entry() else { return false };
        if entry.key().0 > now {
            return false;
        }
        let (at, seq) = *entry.key();
        let elapsed = at - self.start;
        tracing::trace!(seq, ?elapsed, event = ?entry.get(), "processing simulated network event");
        self.trace_hash.write_u64(seq);
        self.trace_hash.write_u128(elapsed.as_nanos());
        match entry.remove() {
            Event::Stream(key) => self.on_arrival(key, now),
            Event::Dial { low, high, generation } => self.on_dial(low, high, generation),
            Event::ServerHello { low, high, generations, connection } => {
                self.on_server_hello(low, high, generations, connection);
            }
            Event::Accepted { low, high, connection } => self.on_accepted(low, high, connection),
            Event::PartitionTimeout { local, peer, blocked_at } => {
                if self.blocked.get(&(peer, local)) == Some(&blocked_at) {
                    self.on_idle_timeout(local, peer);
                }
            }
            Event::IdleTimeout { local, peer, connection } => {
                if self.connections.get(&(local, peer)).is_some_and(|s| s.connection == connection)
                {
                    self.on_idle_timeout(local, peer);
                }
            }
            Event::Closed { local, peer, connection, cause } => {
                self.on_closed(local, peer, connection, cause);
            }
        }
        true
    }
}
