//! What a connection does with packets: bytes and events in, bytes and work out. Owned by the task of the connection.
//!
//! What a gateway publishes is worked off in its order, one after the other, and so are the acknowledgements.

use std::{collections::VecDeque, num::NonZeroU16, time::Duration};

use bytes::BytesMut;
use heliograph_mesh_wire::{
    Envelope, NodeNum,
    plaintext::{InboundText, TextStatus},
};
use tokio::time::Instant;

use super::{
    Downlink, GatewayPublish,
    codec::{ClientPacket, Connect, MqttCodec, Publish, Reason, Taken, max_encoded_len},
    topics::{Topic, TopicFilters},
};

/// What a gateway may have sent and not been answered: as much as it keeps itself while it is offline.
pub(super) const MAX_PENDING_UPLINKS: usize = 16;
/// Envelopes on their way to a gateway, which has room for 16 packets and drops the rest in silence.
const MAX_IN_FLIGHT: usize = 4;
/// What a node takes. A larger packet is never acknowledged; phones for it take more.
const MAX_NODE_PACKET_BYTES: usize = 1024;
/// Bytes to a gateway that wait for it: beyond, it is not listened to.
const MAX_WRITE_BUFFER_BYTES: usize = 16 * 1024;
/// The longest that a gateway may be silent. Nodes say something every 15 seconds, phones every 60.
const MAX_KEEP_ALIVE_SECS: u16 = 1200;
/// After which a node gets an envelope again that it has not acknowledged; it answers in milliseconds.
const PUBACK_TIMEOUT: Duration = Duration::from_secs(10);
/// How often it is waited for that.
const MAX_PUBLISH_ATTEMPTS: u8 = 3;

/// How a connection ends from our side.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CloseReason {
    /// It said goodbye.
    ByClient,
    /// We do, with a reason that version 5 tells.
    ByServer(Reason),
}

/// What has to be done outside, before the next.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum SessionEvent {
    /// The gateway published this.
    Publish(GatewayPublish),
    /// The gateway has taken that one.
    DownlinkAcked(u64),
}

/// Something that was published, and what to do with it.
struct PendingUplink {
    publish: Publish,
    ack_reason: Taken,
    /// Where anybody wants to know it.
    decoded: Option<GatewayPublish>,
}

enum Task {
    Uplink(PendingUplink),
    DownlinkAcked(u64),
}

/// An envelope that waits for its acknowledgement.
struct InFlightPublish {
    id: u64,
    publish: Publish,
    attempts: u8,
    deadline: Instant,
}

/// A gateway that is signed in.
pub(super) struct MqttSession {
    codec: MqttCodec,
    gateway: NodeNum,
    max_packet_bytes: usize,
    max_in_flight: usize,
    filters: TopicFilters,
    /// Whether nobody knows yet what they are now.
    filters_changed: bool,
    /// What came and could not be read yet.
    input: BytesMut,
    tasks: VecDeque<Task>,
    /// The first of `jobs` is at work.
    is_processing: bool,
    in_flight: VecDeque<InFlightPublish>,
    last_packet_id: u16,
    idle_timeout: Duration,
    last_received_at: Instant,
    /// How it ends, once what was published before is worked off.
    close_reason: Option<CloseReason>,
}

/// What a keep-alive means: the seconds that count, and whether they are others than the client said.
pub(super) fn negotiate_keep_alive(requested: u16) -> (u16, Option<u16>) {
    let effective =
        if requested == 0 { MAX_KEEP_ALIVE_SECS } else { requested.min(MAX_KEEP_ALIVE_SECS) };
    (effective, (effective != requested).then_some(effective))
}

impl MqttSession {
    /// A gateway that was let in; `input` came with its first packet.
    pub(super) fn new(
        codec: MqttCodec,
        connect: &Connect,
        gateway: NodeNum,
        input: BytesMut,
        now: Instant,
    ) -> Self {
        let is_node = connect.client_id.parse::<NodeNum>().is_ok();
        let device_limit = if is_node { MAX_NODE_PACKET_BYTES } else { usize::MAX };
        let client_limit = usize::try_from(connect.max_packet_bytes).unwrap_or(usize::MAX);
        let (seconds, _) = negotiate_keep_alive(connect.keep_alive);
        Self {
            codec,
            gateway,
            max_packet_bytes: device_limit.min(client_limit),
            max_in_flight: MAX_IN_FLIGHT.min(connect.receive_max.into()),
            filters: TopicFilters::default(),
            filters_changed: false,
            input,
            tasks: VecDeque::new(),
            is_processing: false,
            in_flight: VecDeque::new(),
            last_packet_id: 0,
            // As the protocol says.
            idle_timeout: Duration::from_secs(seconds.into()) * 3 / 2,
            last_received_at: now,
            close_reason: None,
        }
    }

    /// Whether it takes more from the socket, while `out` waits to be written.
    pub(super) fn wants_input(&self, out: &BytesMut) -> bool {
        self.tasks.len() < MAX_PENDING_UPLINKS
            && out.len() < MAX_WRITE_BUFFER_BYTES
            && self.close_reason.is_none()
    }

    /// Whether there is room for another envelope to the gateway.
    pub(super) fn can_send(&self) -> bool {
        !self.filters.is_empty() && self.in_flight.len() < self.max_in_flight
    }

    /// What the gateway asks for, where that has changed since.
    pub(super) fn take_changed_filters(&mut self) -> Option<TopicFilters> {
        std::mem::take(&mut self.filters_changed).then(|| self.filters.clone())
    }

    /// What it holds, about.
    pub(super) fn buffered_bytes(&self) -> usize {
        let uplinks = self.tasks.iter().map(|task| match task {
            Task::Uplink(uplink) => max_encoded_len(&uplink.publish),
            Task::DownlinkAcked(_) => 0,
        });
        uplinks.sum::<usize>() + self.input.len()
    }

    /// Takes what came from the socket; [`MqttSession::next_event`] looks at it.
    pub(super) fn feed(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    /// The gateway sends no more.
    pub(super) fn on_client_closed(&mut self) {
        self.close_reason.get_or_insert(CloseReason::ByClient);
    }

    /// Reads what came, as far as there is room for it.
    fn decode_input(&mut self, out: &mut BytesMut, now: Instant) {
        while self.wants_input(out) {
            match self.codec.decode(&mut self.input) {
                Ok(Some(packet)) => {
                    self.last_received_at = now;
                    self.on_packet(packet, out);
                }
                Ok(None) => break,
                Err(reason) => self.close_reason = Some(CloseReason::ByServer(reason)),
            }
        }
        if self.input.is_empty() {
            // An idle connection holds no buffer.
            self.input = BytesMut::new();
        }
    }

    fn on_packet(&mut self, packet: ClientPacket, out: &mut BytesMut) {
        match packet {
            ClientPacket::Publish(publish) => {
                let (ack_reason, decoded) = self.validate_publish(&publish);
                self.tasks.push_back(Task::Uplink(PendingUplink { publish, ack_reason, decoded }));
            }
            ClientPacket::PubAck(id) => {
                // One that nobody waits for is a repeat's second.
                if let Some(index) = self
                    .in_flight
                    .iter()
                    .position(|in_flight| in_flight.publish.packet_id == Some(id))
                    && let Some(in_flight) = self.in_flight.remove(index)
                {
                    self.tasks.push_back(Task::DownlinkAcked(in_flight.id));
                }
            }
            ClientPacket::Subscribe(id, filters) => {
                let results: Vec<_> = filters
                    .iter()
                    .map(|(filter, options)| self.filters.add(filter, *options).map(|()| *options))
                    .collect();
                self.codec.encode_suback(id, &results, out);
                self.filters_changed = true;
            }
            ClientPacket::Unsubscribe(id, filters) => {
                let existed: Vec<_> =
                    filters.iter().map(|filter| self.filters.remove(filter)).collect();
                self.codec.encode_unsuback(id, &existed, out);
                self.filters_changed = true;
            }
            ClientPacket::PingReq => self.codec.encode_pingresp(out),
            ClientPacket::Disconnect => self.on_client_closed(),
        }
    }

    /// What the gateway is answered, and whether anybody wants to know what it published. It speaks for itself alone:
    /// the topic, the envelope and the login name one node.
    fn validate_publish(&self, publish: &Publish) -> (Taken, Option<GatewayPublish>) {
        let payload = &publish.payload;
        let parsed = match Topic::parse(&publish.topic) {
            None => return (Taken::TopicNameInvalid, None),
            Some(Topic::Ignored) => return (Taken::Success, None),
            Some(Topic::Text) => serde_json::from_slice(payload).ok().map(|text: InboundText| {
                (text.gateway_node_id == self.gateway, GatewayPublish::Text(text))
            }),
            Some(Topic::TextStatus) => {
                serde_json::from_slice(payload).ok().map(|status: TextStatus| {
                    (status.gateway_node_id == self.gateway, GatewayPublish::TextStatus(status))
                })
            }
            Some(topic) => Envelope::parse(payload).ok().map(|envelope| {
                let is_own = envelope.gateway_id.parse() == Ok(self.gateway)
                    && (topic == Topic::Map || topic == Topic::Envelope(self.gateway));
                (is_own, GatewayPublish::Envelope(payload.clone()))
            }),
        };
        match parsed {
            None => (Taken::PayloadFormatInvalid, None),
            Some((false, _)) => (Taken::NotAuthorized, None),
            Some((true, decoded)) => (Taken::Success, Some(decoded)),
        }
    }

    /// Reads what there is room for, and says what is to be done next, one at a time: [`MqttSession::complete_event`] follows.
    pub(super) fn next_event(
        &mut self,
        out: &mut BytesMut,
        now: Instant,
    ) -> Result<Option<SessionEvent>, CloseReason> {
        self.decode_input(out, now);
        while !self.is_processing {
            match self.tasks.front() {
                None => return self.close_reason.map_or(Ok(None), Err),
                Some(Task::DownlinkAcked(id)) => {
                    self.is_processing = true;
                    return Ok(Some(SessionEvent::DownlinkAcked(*id)));
                }
                Some(Task::Uplink(uplink)) => match &uplink.decoded {
                    Some(decoded) => {
                        let event = SessionEvent::Publish(decoded.clone());
                        self.is_processing = true;
                        return Ok(Some(event));
                    }
                    None => {
                        self.complete_event(out);
                        self.decode_input(out, now);
                    }
                },
            }
        }
        Ok(None)
    }

    /// The last work is done.
    pub(super) fn complete_event(&mut self, out: &mut BytesMut) {
        self.is_processing = false;
        if let Some(Task::Uplink(uplink)) = self.tasks.pop_front() {
            let PendingUplink { publish, ack_reason, .. } = uplink;
            if let Some(id) = publish.packet_id {
                self.codec.encode_puback(id, ack_reason, out);
            }
            if ack_reason == Taken::Success {
                self.echo(publish, out);
            }
        }
        if self.tasks.is_empty() {
            self.tasks = VecDeque::new();
        }
    }

    /// A node takes its own packet as the word that it got here. Once is enough: nothing depends on it.
    fn echo(&mut self, publish: Publish, out: &mut BytesMut) {
        let should_echo =
            self.filters.options_for(&publish.topic).is_some_and(|options| options.echo);
        if should_echo && max_encoded_len(&publish) <= self.max_packet_bytes {
            let echo = Publish { packet_id: None, dup: false, ..publish };
            self.codec.encode_publish(echo, out);
        }
    }

    /// Sends an envelope to the gateway, which asks for it: see [`MqttSession::take_changed_filters`].
    pub(super) fn send(&mut self, downlink: Downlink, out: &mut BytesMut, now: Instant) {
        let (id, needs_ack) = (downlink.id, downlink.needs_ack);
        if !self.publish_downlink(downlink, out, now) && needs_ack {
            // Nobody will say a word about it: else it would hold its place for ever.
            self.tasks.push_back(Task::DownlinkAcked(id));
        }
    }

    /// Answers whether the gateway is to acknowledge it.
    fn publish_downlink(&mut self, downlink: Downlink, out: &mut BytesMut, now: Instant) -> bool {
        let Some((topic, options)) = self.filters.resolve_topic(&downlink.topic) else {
            return false;
        };
        let Downlink { id, payload, needs_ack, .. } = downlink;
        let requires_ack = needs_ack && options.requires_ack;
        let packet_id = requires_ack.then(|| self.next_packet_id());
        let publish = Publish { topic, payload, packet_id: packet_id, dup: false };
        if max_encoded_len(&publish) > self.max_packet_bytes {
            // Never so with what nodes and their users write.
            tracing::warn!("an envelope is too large for its gateway");
            return false;
        }
        self.codec.encode_publish(publish.clone(), out);
        if requires_ack {
            let deadline = now + PUBACK_TIMEOUT;
            self.in_flight.push_back(InFlightPublish { id, publish, attempts: 1, deadline });
        }
        requires_ack
    }

    fn next_packet_id(&mut self) -> NonZeroU16 {
        loop {
            self.last_packet_id = self.last_packet_id.wrapping_add(1);
            if let Some(id) = NonZeroU16::new(self.last_packet_id)
                && self.in_flight.iter().all(|in_flight| in_flight.publish.packet_id != Some(id))
            {
                return id;
            }
        }
    }

    /// When [`MqttSession::on_timeout`] has something to do.
    pub(super) fn deadline(&self) -> Instant {
        let idle_deadline = self.last_received_at + self.idle_timeout;
        self.in_flight.iter().map(|in_flight| in_flight.deadline).fold(idle_deadline, Instant::min)
    }

    /// Repeats what was not acknowledged, and ends what seems dead.
    pub(super) fn on_timeout(
        &mut self,
        out: &mut BytesMut,
        now: Instant,
    ) -> Result<(), CloseReason> {
        if now >= self.last_received_at + self.idle_timeout {
            if self.wants_input(out) {
                return Err(CloseReason::ByServer(Reason::KeepAliveTimeout));
            }
            // It is we who did not listen.
            self.last_received_at = now;
        }
        for in_flight in self.in_flight.iter_mut().filter(|in_flight| now >= in_flight.deadline) {
            if in_flight.attempts == MAX_PUBLISH_ATTEMPTS {
                // What is next would wait as well. All begins anew with its next connection.
                return Err(CloseReason::ByServer(Reason::UnspecifiedError));
            }
            in_flight.attempts += 1;
            in_flight.deadline = now + PUBACK_TIMEOUT;
            // Version 5 forbids to repeat, and a socket that takes nothing has it already.
            if !self.codec.is_v5() && out.is_empty() {
                let retransmit = Publish { dup: true, ..in_flight.publish.clone() };
                self.codec.encode_publish(retransmit, out);
            }
        }
        Ok(())
    }

    /// Writes why the connection ends.
    pub(super) fn encode_disconnect(&mut self, reason: Reason, out: &mut BytesMut) {
        self.codec.encode_disconnect(reason, out);
    }
}
