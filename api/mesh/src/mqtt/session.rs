//! The MQTT session state machine. It does no I/O and is owned by the connection's task.
//!
//! A gateway's publishes and acknowledgments are processed one at a time, in order.

use std::{collections::VecDeque, num::NonZeroU16, time::Duration};

use bytes::BytesMut;
use heliograph_mesh_wire::{
    Envelope, NodeNum,
    plaintext::{InboundText, TextStatus},
};
use tokio::time::Instant;

use super::{
    Downlink, GatewayPublish,
    codec::{
        ClientPacket, Connect, DisconnectReasonCode, MqttCodec, Publish, PublishAckReason,
        max_encoded_len,
    },
    topics::{Topic, TopicFilters},
};

/// Maximum unprocessed publishes per gateway. This matches the size of a radio's offline queue.
pub(super) const MAX_PENDING_UPLINKS: usize = 16;
/// Maximum unacknowledged downlinks. A radio queues 16 packets and silently drops the rest.
const MAX_IN_FLIGHT: usize = 4;
/// Largest MQTT packet that a radio accepts. It never acknowledges larger ones. Phone proxies
/// accept more.
const MAX_NODE_PACKET_BYTES: usize = 1024;
/// Size of buffered output at which the session stops reading from the gateway.
const MAX_WRITE_BUFFER_BYTES: usize = 16 * 1024;
/// Maximum keep-alive interval. Radios use 15 s and phones use 60 s.
const MAX_KEEP_ALIVE_SECS: u16 = 1200;
/// Time to wait for a PUBACK before resending. Radios normally respond within milliseconds.
const PUBACK_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of PUBACK timeouts after which the connection is closed.
const MAX_PUBLISH_ATTEMPTS: u8 = 3;

/// The reason why an MQTT session ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CloseReason {
    /// The client sent DISCONNECT or closed the connection.
    ByClient,
    /// The server closes the connection. MQTT 5 clients receive the reason.
    ByServer(DisconnectReasonCode),
}

/// Work that the caller must complete before the session returns another event.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum SessionEvent {
    /// The gateway published a valid message.
    Publish(GatewayPublish),
    /// The gateway acknowledged the downlink with this id.
    DownlinkAcked(u64),
}

/// A received publish that awaits processing and acknowledgment.
struct PendingUplink {
    publish: Publish,
    ack_reason: PublishAckReason,
    /// The decoded publish, or `None` if it is rejected or ignored.
    decoded: Option<GatewayPublish>,
}

enum Task {
    Uplink(PendingUplink),
    DownlinkAcked(u64),
}

/// A downlink that awaits its PUBACK.
struct InFlightPublish {
    id: u64,
    publish: Publish,
    attempts: u8,
    deadline: Instant,
}

/// The MQTT session of an authenticated gateway.
pub(super) struct MqttSession {
    codec: MqttCodec,
    gateway: NodeNum,
    max_packet_bytes: usize,
    max_in_flight: usize,
    filters: TopicFilters,
    /// Whether the filters changed since the caller last took them.
    filters_changed: bool,
    /// Received bytes that are not decoded yet.
    input: BytesMut,
    tasks: VecDeque<Task>,
    /// Whether the caller is processing the first entry of `tasks`.
    is_processing: bool,
    in_flight: VecDeque<InFlightPublish>,
    last_packet_id: u16,
    idle_timeout: Duration,
    last_received_at: Instant,
    /// The reason to close the session once all earlier publishes are processed.
    close_reason: Option<CloseReason>,
}

/// Returns the effective keep-alive in seconds, and the value for the CONNACK if it differs from
/// `requested`.
pub(super) fn negotiate_keep_alive(requested: u16) -> (u16, Option<u16>) {
    let effective =
        if requested == 0 { MAX_KEEP_ALIVE_SECS } else { requested.min(MAX_KEEP_ALIVE_SECS) };
    (effective, (effective != requested).then_some(effective))
}

impl MqttSession {
    /// Creates a session for an authenticated gateway. `input` holds the bytes received after
    /// CONNECT.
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
            // The MQTT specification allows 1.5 times the keep-alive interval.
            idle_timeout: Duration::from_secs(seconds.into()) * 3 / 2,
            last_received_at: now,
            close_reason: None,
        }
    }

    /// Returns `true` if the session can accept more input, given the unwritten output in `out`.
    pub(super) fn wants_input(&self, out: &BytesMut) -> bool {
        self.tasks.len() < MAX_PENDING_UPLINKS
            && out.len() < MAX_WRITE_BUFFER_BYTES
            && self.close_reason.is_none()
    }

    /// Returns `true` if the gateway has a subscription and room for another downlink.
    pub(super) fn can_send(&self) -> bool {
        !self.filters.is_empty() && self.in_flight.len() < self.max_in_flight
    }

    /// Returns the gateway's subscriptions if they changed since the last call.
    pub(super) fn take_changed_filters(&mut self) -> Option<TopicFilters> {
        std::mem::take(&mut self.filters_changed).then(|| self.filters.clone())
    }

    /// Returns the approximate number of bytes that the session buffers.
    pub(super) fn buffered_bytes(&self) -> usize {
        let uplinks = self.tasks.iter().map(|task| match task {
            Task::Uplink(uplink) => max_encoded_len(&uplink.publish),
            Task::DownlinkAcked(_) => 0,
        });
        uplinks.sum::<usize>() + self.input.len()
    }

    /// Buffers bytes from the socket for [`MqttSession::next_event`] to decode.
    pub(super) fn feed(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    /// Records that the gateway will send no more input.
    pub(super) fn on_client_closed(&mut self) {
        self.close_reason.get_or_insert(CloseReason::ByClient);
    }

    /// Decodes buffered input until it runs out or the session is full.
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
            // Free the buffer so that an idle connection holds no memory for it.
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
                // Ignore an unknown packet id. It is the second PUBACK for a retransmitted publish.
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

    /// Returns the PUBACK reason and the decoded publish, if it should be processed. The topic,
    /// payload and login must all name the same gateway.
    fn validate_publish(&self, publish: &Publish) -> (PublishAckReason, Option<GatewayPublish>) {
        let payload = &publish.payload;
        let parsed = match Topic::parse(&publish.topic) {
            None => return (PublishAckReason::TopicNameInvalid, None),
            Some(Topic::Ignored) => return (PublishAckReason::Success, None),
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
            None => (PublishAckReason::PayloadFormatInvalid, None),
            Some((false, _)) => (PublishAckReason::NotAuthorized, None),
            Some((true, decoded)) => (PublishAckReason::Success, Some(decoded)),
        }
    }

    /// Decodes input and returns the next event. Call [`MqttSession::complete_event`] after
    /// handling each event.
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

    /// Completes the current event. For a publish, writes its PUBACK and echo.
    pub(super) fn complete_event(&mut self, out: &mut BytesMut) {
        self.is_processing = false;
        if let Some(Task::Uplink(uplink)) = self.tasks.pop_front() {
            let PendingUplink { publish, ack_reason, .. } = uplink;
            if let Some(id) = publish.packet_id {
                self.codec.encode_puback(id, ack_reason, out);
            }
            if ack_reason == PublishAckReason::Success {
                self.echo(publish, out);
            }
        }
        if self.tasks.is_empty() {
            self.tasks = VecDeque::new();
        }
    }

    /// Echoes a publish, which a radio treats as confirmation of receipt. The echo uses QoS 0
    /// because losing it is harmless.
    fn echo(&mut self, publish: Publish, out: &mut BytesMut) {
        let should_echo =
            self.filters.options_for(&publish.topic).is_some_and(|options| options.echo);
        if should_echo && max_encoded_len(&publish) <= self.max_packet_bytes {
            let echo = Publish { packet_id: None, dup: false, ..publish };
            self.codec.encode_publish(echo, out);
        }
    }

    /// Sends a downlink, which should match the gateway's current subscriptions.
    pub(super) fn send(&mut self, downlink: Downlink, out: &mut BytesMut, now: Instant) {
        let (id, needs_ack) = (downlink.id, downlink.needs_ack);
        if !self.publish_downlink(downlink, out, now) && needs_ack {
            // No PUBACK will arrive, so complete the downlink now. Otherwise it would hold its slot
            // forever.
            self.tasks.push_back(Task::DownlinkAcked(id));
        }
    }

    /// Writes a downlink if possible. Returns `true` if a PUBACK is expected.
    fn publish_downlink(&mut self, downlink: Downlink, out: &mut BytesMut, now: Instant) -> bool {
        let Some((topic, options)) = self.filters.resolve_topic(&downlink.topic) else {
            return false;
        };
        let Downlink { id, payload, needs_ack, .. } = downlink;
        let requires_ack = needs_ack && options.requires_ack;
        let packet_id = requires_ack.then(|| self.next_packet_id());
        let publish = Publish { topic, payload, packet_id, dup: false };
        if max_encoded_len(&publish) > self.max_packet_bytes {
            // Valid messages from radios and web users never reach this size.
            tracing::warn!("dropping envelope that exceeds the gateway's packet size limit");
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

    /// Returns the time at which to call [`MqttSession::on_timeout`].
    pub(super) fn deadline(&self) -> Instant {
        let idle_deadline = self.last_received_at + self.idle_timeout;
        self.in_flight.iter().map(|in_flight| in_flight.deadline).fold(idle_deadline, Instant::min)
    }

    /// Resends unacknowledged downlinks. Returns a close reason if the client is idle or
    /// unresponsive.
    pub(super) fn on_timeout(
        &mut self,
        out: &mut BytesMut,
        now: Instant,
    ) -> Result<(), CloseReason> {
        if now >= self.last_received_at + self.idle_timeout {
            if self.wants_input(out) {
                return Err(CloseReason::ByServer(DisconnectReasonCode::KeepAliveTimeout));
            }
            // The server had paused reading, so the silence is not the client's fault.
            self.last_received_at = now;
        }
        for in_flight in self.in_flight.iter_mut().filter(|in_flight| now >= in_flight.deadline) {
            if in_flight.attempts == MAX_PUBLISH_ATTEMPTS {
                // Later downlinks would stall too. Close the connection so that the gateway
                // reconnects.
                return Err(CloseReason::ByServer(DisconnectReasonCode::UnspecifiedError));
            }
            in_flight.attempts += 1;
            in_flight.deadline = now + PUBACK_TIMEOUT;
            // MQTT 5 forbids resending on a live connection. With output still buffered, a resend
            // would not help.
            if !self.codec.is_v5() && out.is_empty() {
                let retransmit = Publish { dup: true, ..in_flight.publish.clone() };
                self.codec.encode_publish(retransmit, out);
            }
        }
        Ok(())
    }

    /// Writes a DISCONNECT packet with `reason`, for MQTT 5 clients.
    pub(super) fn encode_disconnect(&mut self, reason: DisconnectReasonCode, out: &mut BytesMut) {
        self.codec.encode_disconnect(reason, out);
    }
}
