//! Opens, replaces and closes the connections between simulated nodes, and handles their timeouts.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use super::state::{CloseCause, ConnectionHalf, Event, State};
use crate::network::{NodeId, PeerEvent};

impl State {
    pub(super) fn dial_missing(&mut self, id: NodeId) {
        let peers: Vec<_> = match self.nodes.get(&id) {
            Some(node) => node.peers.iter().copied().filter(|&peer| id < peer).collect(),
            None => return,
        };
        for peer in peers {
            self.schedule_dial(id, peer, Duration::ZERO);
        }
    }

    /// Schedules an attempt by node `low` to connect to node `high` after `delay`. Does nothing if
    /// the nodes are already connected, an attempt is already scheduled, or `high` is not a peer of
    /// `low`.
    pub(super) fn schedule_dial(&mut self, low: NodeId, high: NodeId, delay: Duration) {
        let Some(node) = self.nodes.get(&low) else { return };
        let should_dial = node.handler.is_some() && node.peers.contains(&high);
        let generation = node.generation;
        let is_dialing = self.dialing.get(&(low, high)) == Some(&generation);
        if should_dial && !is_dialing && !self.connections.contains_key(&(low, high)) {
            self.dialing.insert((low, high), generation);
            self.schedule(Instant::now() + delay, Event::Dial { low, high, generation });
        }
    }

    pub(super) fn accepting_generation(&self, id: NodeId, peer: NodeId) -> Option<u64> {
        let node = self.nodes.get(&id)?;
        (node.handler.is_some() && node.peers.contains(&peer)).then_some(node.generation)
    }

    pub(super) fn on_dial(&mut self, low: NodeId, high: NodeId, generation: u64) {
        if self.dialing.get(&(low, high)) != Some(&generation) {
            return;
        }
        if self.accepting_generation(low, high) != Some(generation)
            || self.connections.contains_key(&(low, high))
        {
            self.dialing.remove(&(low, high));
            return;
        }
        match self.accepting_generation(high, low) {
            Some(other)
                if !self.is_blocked(low, high)
                    && !self.is_blocked(high, low)
                    && self.negotiate(low, high).is_some() =>
            {
                let connection = self.next_id();
                // Wait for four one-way delays, because connecting takes two round trips: one for
                // the TLS handshake and one for the handshake of the node protocol.
                let delay: Duration = (0..4).map(|_| self.sample_delay(low, high)).sum();
                let generations = (generation, other);
                let event = Event::ServerHello { low, high, generations, connection };
                self.schedule(Instant::now() + delay, event);
            }
            _ => self.retry_dial(low, high, generation),
        }
    }

    fn retry_dial(&mut self, low: NodeId, high: NodeId, generation: u64) {
        let backoff = self.backoffs.entry((low, high)).or_default();
        let delay = backoff.next_delay(&mut self.rng);
        self.schedule(Instant::now() + delay, Event::Dial { low, high, generation });
    }

    pub(super) fn on_server_hello(
        &mut self,
        low: NodeId,
        high: NodeId,
        generations: (u64, u64),
        connection: u64,
    ) {
        let current = (self.accepting_generation(low, high), self.accepting_generation(high, low));
        if current.0 != Some(generations.0) {
            if self.dialing.get(&(low, high)) == Some(&generations.0) {
                self.dialing.remove(&(low, high));
            }
            return;
        }
        if current.1 != Some(generations.1)
            || self.is_blocked(high, low)
            || self.is_blocked(low, high)
            || self.negotiate(low, high).is_none()
        {
            self.retry_dial(low, high, generations.0);
            return;
        }
        self.dialing.remove(&(low, high));
        self.streams
            .retain(|(from, to, _), _| (*from, *to) != (low, high) && (*from, *to) != (high, low));
        // `ready` is the time at which the first stream data reaches the accepting node. That node
        // treats the connection as open only from then on, so no other frame may arrive earlier.
        let ready = Instant::now() + self.sample_delay(low, high);
        self.open(low, high, connection, ready);
        self.schedule(ready, Event::Accepted { low, high, connection });
    }

    pub(super) fn on_accepted(&mut self, low: NodeId, high: NodeId, connection: u64) {
        if self.accepting_generation(high, low).is_some()
            && !self.is_blocked(low, high)
            && self.negotiate(high, low).is_some()
        {
            // If the accepting node still has an older connection to this peer, the new connection
            // replaces it.
            if self.connections.remove(&(high, low)).is_some() {
                self.emit_peer_event(high, PeerEvent::Disconnected(low));
            }
            self.open(high, low, connection, Instant::now());
        } else {
            let at = Instant::now() + self.config.idle_timeout;
            self.schedule(at, Event::IdleTimeout { local: low, peer: high, connection });
        }
    }

    fn open(&mut self, local: NodeId, peer: NodeId, connection: u64, not_before: Instant) {
        let connected_at = Instant::now();
        // Do not open the connection if the protocol version cannot be negotiated. This happens if
        // the peer has just crashed.
        let Some(info) = self.negotiate(local, peer) else { return };
        let conn = ConnectionHalf {
            connection,
            connected_at,
            info,
            not_before,
            calls: BTreeMap::new(),
            inbound_calls: 0,
        };
        self.connections.insert((local, peer), conn);
        self.emit_peer_event(local, PeerEvent::Connected(peer));
    }

    /// Closes the connection to `peer` on node `local`, and notifies `peer` unless a partition
    /// separates the two nodes. Calls that wait for a reply on `local` fail.
    pub(super) fn close(&mut self, local: NodeId, peer: NodeId, cause: CloseCause) -> bool {
        let Some(conn) = self.connections.remove(&(local, peer)) else { return false };
        let connection = conn.connection;
        if self.is_blocked(local, peer) {
            let event = Event::IdleTimeout { local: peer, peer: local, connection };
            self.schedule(Instant::now() + self.config.idle_timeout, event);
        } else {
            let at = Instant::now() + self.sample_delay(local, peer);
            self.schedule(at, Event::Closed { local: peer, peer: local, connection, cause });
        }
        true
    }

    pub(super) fn on_closed(
        &mut self,
        local: NodeId,
        peer: NodeId,
        connection: u64,
        cause: CloseCause,
    ) {
        if self.connections.get(&(local, peer)).is_none_or(|conn| conn.connection != connection) {
            return;
        }
        if self.is_blocked(peer, local) {
            let at = Instant::now() + self.config.idle_timeout;
            self.schedule(at, Event::IdleTimeout { local, peer, connection });
            return;
        }
        if cause == CloseCause::ProcessExit {
            self.emit_peer_event(local, PeerEvent::TripwireBroken(peer));
        }
        self.disconnect(local, peer);
    }

    pub(super) fn exit_proxy(&mut self, id: NodeId) {
        self.isolate(id);
        let ends = self.connections.keys().copied().filter(|(a, b)| *a == id || *b == id);
        for (local, peer) in Vec::from_iter(ends) {
            self.emit_peer_event(local, PeerEvent::TripwireBroken(peer));
            self.disconnect(local, peer);
        }
    }

    pub(super) fn on_idle_timeout(&mut self, local: NodeId, peer: NodeId) {
        let Some(connection) = self.disconnect(local, peer) else { return };
        // QUIC does not notify the peer when it closes an idle connection. The peer therefore
        // notices only when its own idle timeout expires.
        let at = Instant::now() + self.config.idle_timeout;
        self.schedule(at, Event::IdleTimeout { local: peer, peer: local, connection });
    }

    fn disconnect(&mut self, local: NodeId, peer: NodeId) -> Option<u64> {
        let conn = self.connections.remove(&(local, peer))?;
        self.emit_peer_event(local, PeerEvent::Disconnected(peer));
        if local < peer {
            let backoff = self.backoffs.entry((local, peer)).or_default();
            backoff.on_disconnect(conn.connected_at.elapsed());
            let delay = backoff.next_delay(&mut self.rng);
            self.schedule_dial(local, peer, delay);
        }
        Some(conn.connection)
    }
}
