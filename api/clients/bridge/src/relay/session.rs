//! MQTT 3.1.1 client state machine for the relay connection. Performs no I/O.

use std::{collections::VecDeque, num::NonZeroU16, time::Duration};

use bytes::{Bytes, BytesMut};
use heliograph_mesh_wire::stream::MqttProxyMessage;
use rmqtt_codec::{
    types::{Publish, QoS},
    v3::{Codec, Connect, ConnectAckReason, Packet, SubscribeReturnCode},
};
use tokio::time::Instant;
use tokio_util::codec::{Decoder as _, Encoder as _};

/// Maximum size of an incoming MQTT packet. Relays send at most 1,024 bytes per packet to radios.
const MAX_PACKET_BYTES: u32 = 16 * 1024;
/// Maximum number of messages that were sent to the relay and are not acknowledged yet. The value
/// equals the number of messages that a relay processes at once. After a reconnect, all of these
/// messages are sent again, so the relay may receive them twice.
const MAX_IN_FLIGHT: usize = 16;
/// Idle time before the bridge sends an MQTT ping. Short enough to keep NAT mappings alive.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// Idle time after which the relay is considered unreachable.
const IDLE_TIMEOUT: Duration = Duration::from_secs(45);
/// MQTT keep-alive value sent in CONNECT. The relay disconnects after 1.5 times this interval.
const KEEP_ALIVE_SECS: u16 = 60;
/// Maximum time to wait for a CONNACK or PUBACK before trying another relay.
const ACK_TIMEOUT: Duration = Duration::from_secs(30);

/// An event decoded from the relay's MQTT packets.
#[derive(Debug, PartialEq)]
pub(crate) enum MqttEvent {
    /// The relay accepted the login.
    Connected,
    /// The relay acknowledged the envelope with this sequence number.
    Acked(u64),
    /// The relay published a message for the radio. The packet id is present if an acknowledgment
    /// is required.
    Received(Option<NonZeroU16>, MqttProxyMessage),
}

/// The reason why an MQTT session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SessionError {
    #[error(
        "the relay rejected the login: the password is wrong or this radio is not registered. Run \
         `heliograph mesh gateway add` and save the new password in the --password-file"
    )]
    WrongPassword,
    #[error(
        "this radio is not authorized to use the relay. Register it with `heliograph mesh \
         gateway add`"
    )]
    NotAuthorized,
    #[error("the relay is temporarily unable to verify the login")]
    Unavailable,
    #[error("the relay rejected the radio's MQTT subscription")]
    SubscribeRejected,
    #[error("the relay closed the connection")]
    Closed,
    #[error("the relay stopped responding")]
    Timeout,
    #[error("timed out waiting for the relay to acknowledge a message")]
    AckTimeout,
    #[error("the relay sent an invalid or unexpected MQTT packet")]
    Protocol,
}

/// An envelope that was sent to the relay and is not yet acknowledged.
struct InFlight {
    id: NonZeroU16,
    seq: u64,
    sent_at: Instant,
}

/// Protocol state of one MQTT connection to a relay.
pub(crate) struct MqttSession {
    codec: Codec,
    input: BytesMut,
    output: BytesMut,
    /// Topic filters to subscribe to after login.
    filters: Vec<String>,
    /// Whether the relay has accepted the login.
    is_connected: bool,
    in_flight: VecDeque<InFlight>,
    last_id: u16,
    started_at: Instant,
    last_received_at: Instant,
    is_ping_pending: bool,
}

impl MqttSession {
    /// Creates a session and queues the CONNECT packet. `node_id` is the client id and username.
    pub(crate) fn new(node_id: &str, password: &str, filters: Vec<String>, now: Instant) -> Self {
        let mut session = Self {
            codec: Codec::new(MAX_PACKET_BYTES),
            input: BytesMut::new(),
            output: BytesMut::new(),
            filters,
            is_connected: false,
            in_flight: VecDeque::new(),
            last_id: 0,
            started_at: now,
            last_received_at: now,
            is_ping_pending: false,
        };
        session.send(Packet::Connect(Box::new(Connect {
            clean_session: true,
            keep_alive: KEEP_ALIVE_SECS,
            client_id: node_id.to_owned().into(),
            username: Some(node_id.to_owned().into()),
            password: Some(Bytes::copy_from_slice(password.as_bytes())),
            ..Connect::default()
        })));
        session
    }

    fn send(&mut self, packet: Packet) {
        self.codec
            .encode(packet, &mut self.output)
            .expect("outgoing packets are below the MQTT size limit");
    }

    fn next_id(&mut self) -> NonZeroU16 {
        loop {
            self.last_id = self.last_id.wrapping_add(1);
            if let Some(id) = NonZeroU16::new(self.last_id)
                && self.in_flight.iter().all(|entry| entry.id != id)
            {
                return id;
            }
        }
    }

    /// Buffers bytes from the relay. Call [`MqttSession::poll_event`] to process them.
    pub(crate) fn handle_input(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    /// Takes the bytes that must be written to the relay.
    pub(crate) fn take_output(&mut self) -> Bytes {
        self.output.split().freeze()
    }

    /// Returns `true` if the session is connected and below the limit of in-flight envelopes.
    pub(crate) fn can_publish(&self) -> bool {
        self.is_connected && self.in_flight.len() < MAX_IN_FLIGHT
    }

    /// Returns `true` if any sent envelope is still unacknowledged.
    pub(crate) fn has_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Publishes an envelope at QoS 1. The relay's acknowledgment produces [`MqttEvent::Acked`]
    /// with `seq`.
    pub(crate) fn publish(&mut self, seq: u64, message: MqttProxyMessage, now: Instant) {
        let id = self.next_id();
        self.send_publish(Some(id), message);
        self.in_flight.push_back(InFlight { id, seq, sent_at: now });
    }

    /// Publishes a message at QoS 0, so the relay does not acknowledge it.
    ///
    /// The bridge uses this to report that the radio rejected a text, just before it sends the
    /// PUBACK for that text. QoS 0 is enough, because the report matters only on the current
    /// connection.
    pub(crate) fn publish_qos0(&mut self, message: MqttProxyMessage) {
        self.send_publish(None, message);
    }

    fn send_publish(&mut self, packet_id: Option<NonZeroU16>, message: MqttProxyMessage) {
        self.send(Packet::Publish(Box::new(Publish {
            dup: false,
            retain: false,
            qos: packet_id.map_or(QoS::AtMostOnce, |_| QoS::AtLeastOnce),
            topic: message.topic.into(),
            packet_id,
            payload: message.data,
            properties: None,
        })));
    }

    /// Queues a PUBACK for a message that the radio has processed.
    pub(crate) fn ack(&mut self, packet_id: NonZeroU16) {
        self.send(Packet::PublishAck { packet_id });
    }

    /// Queues a DISCONNECT packet.
    pub(crate) fn disconnect(&mut self) {
        self.send(Packet::Disconnect);
    }

    /// Processes buffered input and returns the next event, if any.
    pub(crate) fn poll_event(&mut self, now: Instant) -> Result<Option<MqttEvent>, SessionError> {
        while let Some((packet, _)) =
            self.codec.decode(&mut self.input).map_err(|_| SessionError::Protocol)?
        {
            (self.last_received_at, self.is_ping_pending) = (now, false);
            if let Some(event) = self.on_packet(packet)? {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    fn on_packet(&mut self, packet: Packet) -> Result<Option<MqttEvent>, SessionError> {
        match packet {
            Packet::ConnectAck(connack) if !self.is_connected => {
                use ConnectAckReason as Reason;
                match connack.return_code {
                    Reason::ConnectionAccepted => {}
                    Reason::BadUserNameOrPassword => return Err(SessionError::WrongPassword),
                    Reason::NotAuthorized | Reason::IdentifierRejected => {
                        return Err(SessionError::NotAuthorized);
                    }
                    Reason::ServiceUnavailable => return Err(SessionError::Unavailable),
                    _ => return Err(SessionError::Protocol),
                }
                self.is_connected = true;
                let filters = std::mem::take(&mut self.filters).into_iter();
                let topic_filters: Vec<_> =
                    filters.map(|filter| (filter.into(), QoS::AtLeastOnce)).collect();
                if !topic_filters.is_empty() {
                    let packet_id = self.next_id();
                    self.send(Packet::Subscribe { packet_id, topic_filters });
                }
                Ok(Some(MqttEvent::Connected))
            }
            _ if !self.is_connected => Err(SessionError::Protocol),
            Packet::PublishAck { packet_id } => {
                let index = self.in_flight.iter().position(|entry| entry.id == packet_id);
                let entry = index.and_then(|index| self.in_flight.remove(index));
                Ok(entry.map(|entry| MqttEvent::Acked(entry.seq)))
            }
            Packet::Publish(publish) if publish.qos != QoS::ExactlyOnce => {
                let Publish { topic, payload, packet_id, .. } = *publish;
                let message = MqttProxyMessage { topic: topic.into(), data: payload };
                Ok(Some(MqttEvent::Received(packet_id, message)))
            }
            Packet::SubscribeAck { status, .. } => {
                let is_rejected = status.contains(&SubscribeReturnCode::Failure);
                if is_rejected { Err(SessionError::SubscribeRejected) } else { Ok(None) }
            }
            Packet::PingResponse => Ok(None),
            _ => Err(SessionError::Protocol),
        }
    }

    /// Returns the time at which [`MqttSession::tick`] must next be called.
    pub(crate) fn deadline(&self) -> Instant {
        let timeout = if self.is_ping_pending { IDLE_TIMEOUT } else { PING_INTERVAL };
        let login_at = (!self.is_connected).then_some(self.started_at);
        let oldest = self.in_flight.front().map(|entry| entry.sent_at).or(login_at);
        let idle_deadline = self.last_received_at + timeout;
        oldest.map_or(idle_deadline, |sent_at| idle_deadline.min(sent_at + ACK_TIMEOUT))
    }

    /// Queues a ping if one is due. Fails if the relay or an acknowledgment has timed out.
    pub(crate) fn tick(&mut self, now: Instant) -> Result<(), SessionError> {
        if now >= self.last_received_at + IDLE_TIMEOUT
            || !self.is_connected && now >= self.started_at + ACK_TIMEOUT
        {
            return Err(SessionError::Timeout);
        }
        if self.in_flight.front().is_some_and(|entry| now >= entry.sent_at + ACK_TIMEOUT) {
            return Err(SessionError::AckTimeout);
        }
        if now >= self.last_received_at + PING_INTERVAL && !self.is_ping_pending {
            self.is_ping_pending = true;
            self.send(Packet::PingRequest);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(filters: &[&str]) -> (MqttSession, Instant) {
        let now = Instant::now();
        let filters = filters.iter().copied().map(str::to_owned).collect();
        (MqttSession::new("!a1b2c3d4", "secret", filters, now), now)
    }

    fn connected_session() -> (MqttSession, Instant) {
        let (mut session, now) = session(&[]);
        session.take_output();
        session.handle_input(&[0x20, 2, 0, 0]);
        assert_eq!(session.poll_event(now), Ok(Some(MqttEvent::Connected)));
        (session, now)
    }

    fn published(data: &'static str) -> MqttProxyMessage {
        MqttProxyMessage { topic: "t".into(), data: data.into() }
    }

    #[test]
    fn session_connects_then_subscribes_to_filters() {
        let (mut session, now) = session(&["msh/2/e/#", "mesh/outbound/+"]);
        let connect = b"\x10\x28\0\x04MQTT\x04\xc2\0\x3c\0\x09!a1b2c3d4\0\x09!a1b2c3d4\0\x06secret";
        assert_eq!(session.take_output(), connect[..]);
        assert!(!session.can_publish());
        session.handle_input(&[0x20, 2]);
        assert_eq!(session.poll_event(now), Ok(None));
        session.handle_input(&[0, 0]);
        assert_eq!(session.poll_event(now), Ok(Some(MqttEvent::Connected)));
        let subscribe = b"\x82\x20\0\x01\0\x09msh/2/e/#\x01\0\x0fmesh/outbound/+\x01";
        assert_eq!(session.take_output(), subscribe[..]);
        session.handle_input(&[0x90, 4, 0, 1, 1, 1]);
        assert_eq!(session.poll_event(now), Ok(None));
        session.handle_input(&[0x90, 4, 0, 1, 1, 0x80]);
        assert_eq!(session.poll_event(now), Err(SessionError::SubscribeRejected));
    }

    #[test]
    fn connack_codes_map_to_session_errors() {
        for (code, error) in [
            (1, SessionError::Protocol),
            (2, SessionError::NotAuthorized),
            (3, SessionError::Unavailable),
            (4, SessionError::WrongPassword),
            (5, SessionError::NotAuthorized),
        ] {
            let (mut session, now) = session(&[]);
            session.handle_input(&[0x20, 2, 0, code]);
            assert_eq!(session.poll_event(now), Err(error), "{code}");
        }
    }

    #[test]
    fn puback_reports_sequence_number_and_frees_window() {
        let (mut session, now) = connected_session();
        for seq in 100..100 + MAX_IN_FLIGHT as u64 {
            assert!(session.can_publish());
            session.publish(seq, published("ab"), now);
        }
        assert!(!session.can_publish() && session.has_in_flight());
        assert_eq!(session.take_output()[..9], *b"\x32\x07\0\x01t\0\x01ab");
        session.handle_input(&[0x40, 2, 0, 2, 0x40, 2, 0, 1, 0x40, 2, 0, 99]);
        let events = [session.poll_event(now), session.poll_event(now), session.poll_event(now)];
        assert_eq!(
            events,
            [Ok(Some(MqttEvent::Acked(101))), Ok(Some(MqttEvent::Acked(100))), Ok(None)]
        );
        assert!(session.can_publish());
    }

    #[test]
    fn incoming_publish_is_acked_only_after_radio_accepts() {
        let (mut session, now) = connected_session();
        session.handle_input(b"\x32\x07\0\x01t\0\x08hi\x30\x05\0\x01tyo");
        let id = NonZeroU16::new(8).unwrap();
        assert_eq!(
            session.poll_event(now),
            Ok(Some(MqttEvent::Received(Some(id), published("hi"))))
        );
        assert_eq!(session.poll_event(now), Ok(Some(MqttEvent::Received(None, published("yo")))));
        assert!(session.take_output().is_empty());
        session.ack(id);
        session.disconnect();
        assert_eq!(session.take_output(), [0x40, 2, 0, 8, 0xe0, 0][..]);
    }

    #[test]
    fn unresponsive_or_non_acking_relay_times_out() {
        let (mut session, start) = connected_session();
        assert_eq!(session.tick(session.deadline()), Ok(()));
        assert_eq!(session.take_output(), [0xc0, 0][..]);
        let pong_at = start + PING_INTERVAL;
        session.handle_input(&[0xd0, 0]);
        assert_eq!(session.poll_event(pong_at), Ok(None));
        assert_eq!(session.tick(session.deadline()), Ok(()));
        assert_eq!(session.deadline(), pong_at + IDLE_TIMEOUT);
        assert_eq!(session.tick(session.deadline()), Err(SessionError::Timeout));
        let (mut session, start) = connected_session();
        session.publish(1, published(""), start);
        session.handle_input(&[0xd0, 0]);
        assert_eq!(session.poll_event(start + PING_INTERVAL / 2), Ok(None));
        assert_eq!(session.tick(session.deadline()), Err(SessionError::AckTimeout));
        let (mut session, _) = self::session(&[]);
        assert_eq!(session.tick(session.deadline()), Err(SessionError::Timeout));
    }
}
