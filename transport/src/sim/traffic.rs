//! Sends frames between simulated nodes, delays them, and delivers the frames of each stream in
//! order.

use std::{collections::VecDeque, hash::Hasher, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::{sync::oneshot, time::Instant};

use super::state::{
    Action, Event, InFlight, InboundCall, Packet, Process, SendError, State, StreamKey,
};
use crate::network::{Lane, NodeId, Reply};

impl State {
    pub(crate) fn is_connected(&self, id: NodeId, generation: u64, peer: NodeId) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.generation == generation)
            && self.connections.contains_key(&(id, peer))
    }

    /// Sends a request and returns its id and a receiver for the reply. The receiver fails if the
    /// connection closes.
    pub(crate) fn send_request(
        &mut self,
        (id, generation): (NodeId, u64),
        to: NodeId,
        lane: Lane,
        payload: Bytes,
        remaining: Duration,
    ) -> Result<(u64, oneshot::Receiver<Reply>), SendError> {
        let call = self.next_id();
        self.send((id, generation), to, lane, Packet::Request { id: call, remaining, payload })?;
        let (sender, receiver) = oneshot::channel();
        let conn =
            self.connections.get_mut(&(id, to)).expect("a frame was just sent on this connection");
        conn.calls.insert(call, sender);
        Ok((call, receiver))
    }

    pub(crate) fn cancel_call(&mut self, id: NodeId, to: NodeId, call: u64) {
        if let Some(conn) = self.connections.get_mut(&(id, to)) {
            conn.calls.remove(&call);
        }
    }

    pub(crate) fn send(
        &mut self,
        (id, generation): (NodeId, u64),
        to: NodeId,
        lane: Lane,
        packet: Packet,
    ) -> Result<(), SendError> {
        if !self.is_connected(id, generation, to) {
            return Err(SendError::NotConnected);
        }
        let key = (id, to, lane.number());
        let depth = self.streams.get(&key).map_or(0, VecDeque::len);
        if depth >= self.config.max_lane_frames {
            return Err(SendError::Full);
        }
        self.enqueue(key, packet);
        Ok(())
    }

    /// Sends the reply to a request that a simulated node has served. Replies are exempt from the
    /// limit on frames per stream, because the limit on concurrent calls already bounds their
    /// number.
    pub(crate) fn reply(&mut self, call: InboundCall, reply: Reply) {
        if self.release_call(call) {
            let packet = Packet::Reply { id: call.id, reply };
            self.enqueue((call.local, call.from, call.stream), packet);
        }
    }

    fn enqueue(&mut self, key: StreamKey, packet: Packet) {
        let arrives_at = Instant::now() + self.sample_delay(key.0, key.1);
        let conn = &self.connections[&(key.0, key.1)];
        let (connection, arrives_at) = (conn.connection, arrives_at.max(conn.not_before));
        let stream = self.streams.entry(key).or_default();
        let arrives_at = stream.back().map_or(arrives_at, |last| last.arrives_at.max(arrives_at));
        stream.push_back(InFlight { arrives_at, connection, packet });
        self.schedule(arrives_at, Event::Stream(key));
    }

    pub(super) fn on_arrival(&mut self, key: StreamKey, now: Instant) {
        let (from, to, lane_number) = key;
        if self.is_blocked(from, to) {
            return;
        }
        let Some(stream) = self.streams.get_mut(&key) else { return };
        if stream.front().is_none_or(|frame| frame.arrives_at > now) {
            return;
        }
        let frame = stream.pop_front().expect("the stream was checked to be non-empty");
        self.deliver(from, to, lane_number, frame, now);
        // The arrival time of the next frame may have passed while that frame waited for the
        // previous frame. In that case, its delivery event has already been used, so schedule a new
        // event.
        if self.streams[&key].front().is_some_and(|frame| frame.arrives_at <= now) {
            self.schedule(now, Event::Stream(key));
        }
    }

    fn deliver(
        &mut self,
        from: NodeId,
        to: NodeId,
        lane_number: u8,
        frame: InFlight,
        now: Instant,
    ) {
        let Some(node) = self.nodes.get(&to) else { return };
        let Some(handler) = &node.handler else { return };
        let process = Process { handler: Arc::clone(handler), alive: node.alive.clone() };
        let lane = Lane::from_number(lane_number);
        let Some(conn) = self.connections.get_mut(&(to, from)) else { return };
        if conn.connection != frame.connection {
            return;
        }
        if let Packet::Notification(bytes)
        | Packet::Request { payload: bytes, .. }
        | Packet::Reply { reply: Reply::Response(bytes), .. } = &frame.packet
        {
            self.trace_hash.write(bytes);
        }
        match frame.packet {
            Packet::Notification(payload) => {
                self.actions.push_back(Action::Notify { to: process, from, lane, payload });
            }
            Packet::Reply { id, reply } => {
                if let Some(caller) = conn.calls.remove(&id) {
                    // Ignore a send error, because the caller may have just stopped waiting for the
                    // reply.
                    let _ = caller.send(reply);
                }
            }
            Packet::Request { id, remaining, payload } => {
                let connection = conn.connection;
                conn.inbound_calls += 1;
                let is_busy = conn.inbound_calls > self.config.max_calls_per_peer;
                let call = InboundCall { local: to, from, connection, id, stream: lane_number };
                if is_busy {
                    self.reply(call, Reply::Busy);
                    return;
                }
                let deadline = now + remaining;
                let action = Action::Call { to: process, call, lane, request: payload, deadline };
                self.actions.push_back(action);
            }
        }
    }

    /// Stops counting `call` toward the limit on concurrent calls, without sending a reply. Returns
    /// `false` if the call's connection is closed.
    pub(crate) fn release_call(&mut self, call: InboundCall) -> bool {
        match self.connections.get_mut(&(call.local, call.from)) {
            Some(conn) if conn.connection == call.connection => {
                conn.inbound_calls -= 1;
                true
            }
            _ => false,
        }
    }
}
