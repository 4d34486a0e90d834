//! Encodes and decodes MQTT 3.1.1 and 5 packets, hiding most differences between the versions.

use std::num::NonZeroU16;

use bytes::{Bytes, BytesMut};
use rmqtt_codec::{
    error::DecodeError,
    types::{self, QoS},
    v3, v5,
    version::{ProtocolVersion, VersionCodec},
};
use tokio_util::codec::{Decoder as _, Encoder as _};
use zeroize::Zeroizing;

pub(super) use v5::{DisconnectReasonCode, PublishAckReason};

use super::{
    LoginError,
    link::find_node_id,
    topics::{SubscribeError, SubscriptionOptions},
    validation::check_packet,
};

/// Maximum size of an incoming packet. Radios publish about 500 bytes.
pub(super) const MAX_PACKET_BYTES: u32 = 4096;
/// Smallest packet size limit that a client may set. A CONNACK must fit within the limit.
const MIN_CLIENT_PACKET_BYTES: u32 = 64;
/// The name and level with which a CONNECT packet of MQTT 3.1, 3.1.1 and 5 starts.
const PROTOCOLS: [&[u8]; 3] = [b"\0\x06MQIsdp\x03", b"\0\x04MQTT\x04", b"\0\x04MQTT\x05"];
/// The same for a bridge from another broker. Mosquitto sets the highest bit of the level
/// (`try_private`) to ask that its own messages are not sent back.
const BRIDGE_PROTOCOLS: [&[u8]; 2] = [b"\0\x06MQIsdp\x83", b"\0\x04MQTT\x84"];
/// CONNACK for an unsupported protocol version. It uses the 3.1.1 format, the oldest supported one.
pub(super) const CONNACK_UNSUPPORTED_PROTOCOL: [u8; 4] = [0x20, 2, 0, 1];

/// A packet that a client sends after CONNECT.
#[derive(Debug)]
pub(super) enum ClientPacket {
    Publish(Publish),
    /// Acknowledges the publish with this packet id.
    PubAck(NonZeroU16),
    Subscribe(NonZeroU16, Vec<(String, SubscriptionOptions)>),
    Unsubscribe(NonZeroU16, Vec<String>),
    PingReq,
    Disconnect,
}

/// A PUBLISH packet, in either direction.
#[derive(Clone, Debug)]
pub(super) struct Publish {
    pub(super) topic: String,
    pub(super) payload: Bytes,
    /// The packet id, present if the publish requires an acknowledgment (QoS 1).
    pub(super) packet_id: Option<NonZeroU16>,
    /// Whether the publish is a retransmission.
    pub(super) dup: bool,
    /// Whether the publisher set the retain flag. The server never sets it.
    pub(super) is_retained: bool,
    /// The MQTT 5 properties, if there are any, and an upper bound on their encoded size.
    pub(super) properties: Option<Box<(v5::PublishProperties, usize)>>,
}

/// The fields of a CONNECT packet.
pub(super) struct Connect {
    pub(super) client_id: String,
    pub(super) username: String,
    pub(super) password: Zeroizing<String>,
    /// Keep-alive interval in seconds, or 0 for none.
    pub(super) keep_alive: u16,
    /// Maximum unacknowledged publishes that the client accepts. Only MQTT 5 clients set this and
    /// `max_packet_bytes`.
    pub(super) receive_max: u16,
    pub(super) max_packet_bytes: u32,
}

/// The reason why a CONNECT packet is rejected before the login is checked.
#[derive(Clone, Copy, Debug, derive_more::From)]
pub(super) enum ConnectError {
    /// The client asks to resume a session, but has no client id.
    MissingClientId,
    /// The packet is invalid, or requires an unsupported feature.
    #[from]
    Invalid(DisconnectReasonCode),
}

impl From<DecodeError> for ConnectError {
    fn from(error: DecodeError) -> Self {
        match error {
            DecodeError::InvalidClientId => Self::MissingClientId,
            error => Self::Invalid(to_disconnect_reason(error)),
        }
    }
}

/// The fields of a successful CONNACK packet.
pub(super) struct ConnAck {
    /// The server's keep-alive in seconds, if it differs from the requested value.
    pub(super) keep_alive: Option<u16>,
    /// The client id assigned to a client that sent none.
    pub(super) assigned_client_id: Option<String>,
    /// Maximum unacknowledged publishes that the server accepts.
    pub(super) receive_max: u16,
}

/// Decoder and encoder state for one MQTT version.
pub(super) enum MqttCodec {
    /// Also holds whether the client has declared that it is a bridge from another broker.
    V3(v3::Codec, bool),
    /// Also holds the size of the largest packet that the client accepts.
    V5(v5::Codec, u32),
}

impl MqttCodec {
    /// Detects the MQTT version from the client's first bytes. Returns `None` if more input is
    /// needed.
    pub(super) fn detect(input: &mut BytesMut) -> Result<Option<Self>, DecodeError> {
        let is_bridge = take_bridge_bit(input);
        let version = VersionCodec.decode(input)?;
        // The library does not check that the protocol's name matches its level.
        let body =
            input.iter().skip(1).position(|byte| byte & 0x80 == 0).map(|at| &input[at + 2..]);
        let is_supported = |body: &[u8]| PROTOCOLS.iter().any(|known| body.starts_with(known));
        if version.is_some() && !body.is_some_and(is_supported) {
            return Err(DecodeError::InvalidProtocol);
        }
        Ok(version.map(|version| match version {
            ProtocolVersion::MQTT3 => Self::V3(v3::Codec::new(MAX_PACKET_BYTES), is_bridge),
            ProtocolVersion::MQTT5 => Self::V5(v5::Codec::new(MAX_PACKET_BYTES, 0), u32::MAX),
        }))
    }

    pub(super) fn is_v5(&self) -> bool {
        matches!(self, Self::V5(..))
    }

    /// Returns `true` if the client forwards for a broker. Radios and their proxies put the node id
    /// into the client id, except for a phone that does not know the node id yet.
    pub(super) fn is_broker(&self, Connect { client_id, .. }: &Connect) -> bool {
        let is_radio = find_node_id(client_id).is_some() || client_id.contains("MqttProxy");
        matches!(self, Self::V3(_, true)) || !is_radio
    }

    /// Checks the next packet. Returns `false` if more input is needed.
    fn check(&self, input: &[u8]) -> Result<bool, DisconnectReasonCode> {
        check_packet(input, self.is_v5(), MAX_PACKET_BYTES as usize)
    }

    /// Decodes the CONNECT packet. Returns `None` if more input is needed.
    pub(super) fn decode_connect(
        &mut self,
        input: &mut BytesMut,
    ) -> Result<Option<Connect>, ConnectError> {
        if !self.check(input)? {
            return Ok(None);
        }
        let connect = match self {
            Self::V3(codec, _) => match codec.decode(input)? {
                None => return Ok(None),
                Some((v3::Packet::Connect(connect), _)) => Connect {
                    client_id: connect.client_id.into(),
                    username: connect.username.unwrap_or_default().into(),
                    password: decode_password(connect.password),
                    keep_alive: connect.keep_alive,
                    receive_max: u16::MAX,
                    max_packet_bytes: u32::MAX,
                },
                Some(_) => return Err(DisconnectReasonCode::ProtocolError.into()),
            },
            Self::V5(codec, max_packet_bytes) => match codec.decode(input)? {
                None => return Ok(None),
                Some((v5::Packet::Connect(connect), _)) => {
                    *max_packet_bytes = connect.max_packet_size.map_or(u32::MAX, Into::into);
                    if *max_packet_bytes < MIN_CLIENT_PACKET_BYTES {
                        return Err(DisconnectReasonCode::ImplementationSpecificError.into());
                    }
                    if connect.auth_method.is_some() {
                        return Err(DisconnectReasonCode::BadAuthenticationMethod.into());
                    }
                    // Will messages are accepted but never published. Reject those that require
                    // unsupported features.
                    let will = connect.last_will.as_ref();
                    if will.is_some_and(|will| will.qos == QoS::ExactlyOnce) {
                        return Err(DisconnectReasonCode::QosNotSupported.into());
                    }
                    if will.is_some_and(|will| will.retain) {
                        return Err(DisconnectReasonCode::RetainNotSupported.into());
                    }
                    Connect {
                        client_id: connect.client_id.into(),
                        username: connect.username.unwrap_or_default().into(),
                        password: decode_password(connect.password),
                        keep_alive: connect.keep_alive,
                        receive_max: connect.receive_max.map_or(u16::MAX, NonZeroU16::get),
                        max_packet_bytes: *max_packet_bytes,
                    }
                }
                Some(_) => return Err(DisconnectReasonCode::ProtocolError.into()),
            },
        };
        Ok(Some(connect))
    }

    /// Decodes the next packet. Returns `None` if more input is needed.
    pub(super) fn decode(
        &mut self,
        input: &mut BytesMut,
    ) -> Result<Option<ClientPacket>, DisconnectReasonCode> {
        if !self.check(input)? {
            return Ok(None);
        }
        let decoded = match self {
            Self::V3(codec, is_bridge) => codec.decode(input).map(|decoded| {
                decoded.map(|(packet, length)| convert_v3(packet, length as usize, *is_bridge))
            }),
            Self::V5(codec, _) => codec
                .decode(input)
                .map(|decoded| decoded.map(|(packet, length)| convert_v5(packet, length as usize))),
        };
        decoded.map_err(to_disconnect_reason)?.transpose()
    }

    /// Writes a CONNACK that accepts the connection.
    pub(super) fn encode_connack(&mut self, connack: ConnAck, out: &mut BytesMut) {
        let v3 = v3::ConnectAck {
            return_code: v3::ConnectAckReason::ConnectionAccepted,
            session_present: false,
        };
        let v5 = || v5::ConnectAck {
            session_expiry_interval_secs: Some(0),
            receive_max: NonZeroU16::new(connack.receive_max)
                .expect("the receive maximum is nonzero"),
            max_qos: QoS::AtLeastOnce,
            max_packet_size: Some(MAX_PACKET_BYTES),
            assigned_client_id: connack.assigned_client_id.map(Into::into),
            retain_available: false,
            subscription_identifiers_available: false,
            shared_subscription_available: false,
            server_keepalive_sec: connack.keep_alive,
            ..v5::ConnectAck::default()
        };
        self.encode(out, || v3::Packet::ConnectAck(v3), || v5::Packet::ConnectAck(Box::new(v5())));
    }

    /// Writes a CONNACK that rejects the login. Phones stop retrying after a credentials error, so
    /// that code is used only for wrong credentials.
    pub(super) fn reject_login(&mut self, error: LoginError, out: &mut BytesMut) {
        use {v3::ConnectAckReason as V3, v5::ConnectAckReason as V5};
        let (v3, v5) = match error {
            LoginError::BadCredentials => (V3::BadUserNameOrPassword, V5::BadUserNameOrPassword),
            LoginError::Unavailable => (V3::ServiceUnavailable, V5::ServerUnavailable),
        };
        self.encode_connack_error(v3, v5, out);
    }

    /// Writes a CONNACK that rejects a login without a valid node id.
    pub(super) fn reject_client_id(&mut self, out: &mut BytesMut) {
        let v3 = v3::ConnectAckReason::IdentifierRejected;
        self.encode_connack_error(v3, v5::ConnectAckReason::ClientIdentifierNotValid, out);
    }

    /// Writes a CONNACK for an invalid CONNECT packet, if the client's MQTT version has a code for
    /// the error.
    pub(super) fn reject_connect(&mut self, error: ConnectError, out: &mut BytesMut) {
        let ConnectError::Invalid(reason) = error else { return self.reject_client_id(out) };
        let reason = v5::ConnectAckReason::try_from(u8::from(reason));
        if let (Self::V5(..), Ok(reason)) = (&self, reason) {
            self.encode_connack_error(v3::ConnectAckReason::Reserved, reason, out);
        }
    }

    fn encode_connack_error(
        &mut self,
        v3: v3::ConnectAckReason,
        v5: v5::ConnectAckReason,
        out: &mut BytesMut,
    ) {
        let v3 = v3::ConnectAck { return_code: v3, session_present: false };
        let v5 = || v5::ConnectAck { reason_code: v5, ..v5::ConnectAck::default() };
        self.encode(out, || v3::Packet::ConnectAck(v3), || v5::Packet::ConnectAck(Box::new(v5())));
    }

    /// Writes a PUBACK. MQTT 3.1.1 has no reason codes, so rejected publishes are acknowledged too,
    /// to stop endless retries.
    pub(super) fn encode_puback(
        &mut self,
        packet_id: NonZeroU16,
        reason_code: PublishAckReason,
        out: &mut BytesMut,
    ) {
        let ack = || v5::PublishAck { packet_id, reason_code, ..v5::PublishAck::default() };
        let v3 = v3::Packet::PublishAck { packet_id };
        self.encode(out, || v3, || v5::Packet::PublishAck(ack()));
    }

    /// Writes a SUBACK with the result for each filter.
    pub(super) fn encode_suback(
        &mut self,
        packet_id: NonZeroU16,
        results: &[Result<SubscriptionOptions, SubscribeError>],
        out: &mut BytesMut,
    ) {
        let v3 = || {
            let status = results.iter().map(|result| match result {
                Ok(options) => v3::SubscribeReturnCode::Success(to_qos(options.requires_ack)),
                Err(_) => v3::SubscribeReturnCode::Failure,
            });
            v3::Packet::SubscribeAck { packet_id, status: status.collect() }
        };
        let v5 = || {
            use v5::SubscribeAckReason;
            let status = results.iter().map(|result| match result {
                Ok(SubscriptionOptions { requires_ack: true, .. }) => {
                    SubscribeAckReason::GrantedQos1
                }
                Ok(_) => SubscribeAckReason::GrantedQos0,
                Err(SubscribeError::InvalidFilter) => SubscribeAckReason::TopicFilterInvalid,
                Err(SubscribeError::SharedSubscription) => {
                    SubscribeAckReason::SharedSubscriptionNotSupported
                }
                Err(SubscribeError::TooManyFilters) => SubscribeAckReason::QuotaExceeded,
                Err(SubscribeError::NotMeshTopic) => SubscribeAckReason::NotAuthorized,
            });
            let status = status.collect();
            let (properties, reason_string) = Default::default();
            let ack = v5::SubscribeAck { packet_id, properties, reason_string, status };
            v5::Packet::SubscribeAck(ack)
        };
        self.encode(out, v3, v5);
    }

    /// Writes an UNSUBACK that reports which filters existed.
    pub(super) fn encode_unsuback(
        &mut self,
        packet_id: NonZeroU16,
        existed: &[bool],
        out: &mut BytesMut,
    ) {
        let v5 = || {
            use v5::UnsubscribeAckReason::{NoSubscriptionExisted, Success};
            let status =
                existed.iter().map(|found| if *found { Success } else { NoSubscriptionExisted });
            let status = status.collect();
            let (properties, reason_string) = Default::default();
            let ack = v5::UnsubscribeAck { packet_id, properties, reason_string, status };
            v5::Packet::UnsubscribeAck(ack)
        };
        self.encode(out, || v3::Packet::UnsubscribeAck { packet_id }, v5);
    }

    /// Writes a PINGRESP packet.
    pub(super) fn encode_pingresp(&mut self, out: &mut BytesMut) {
        self.encode(out, || v3::Packet::PingResponse, || v5::Packet::PingResponse);
    }

    /// Writes a PUBLISH packet for the client.
    pub(super) fn encode_publish(&mut self, publish: Publish, out: &mut BytesMut) {
        let packet = Box::new(types::Publish {
            dup: publish.dup,
            retain: false,
            qos: to_qos(publish.packet_id.is_some()),
            topic: publish.topic.into(),
            packet_id: publish.packet_id,
            payload: publish.payload,
            properties: publish.properties.map(|properties| properties.0),
        });
        match self {
            Self::V3(codec, _) => codec.encode(v3::Packet::Publish(packet), out),
            Self::V5(codec, _) => codec.encode(v5::Packet::Publish(packet), out),
        }
        .expect("outgoing publishes are below the MQTT size limit");
    }

    /// Writes a DISCONNECT with the reason. Writes nothing for MQTT 3.1.1, where servers cannot
    /// send one.
    pub(super) fn encode_disconnect(
        &mut self,
        reason_code: DisconnectReasonCode,
        out: &mut BytesMut,
    ) {
        if let Self::V5(codec, _) = self {
            let disconnect = v5::Disconnect { reason_code, ..v5::Disconnect::default() };
            codec
                .encode(v5::Packet::Disconnect(disconnect), out)
                .expect("control packets are below the MQTT size limit");
        }
    }

    fn encode(
        &mut self,
        out: &mut BytesMut,
        v3: impl FnOnce() -> v3::Packet,
        v5: impl FnOnce() -> v5::Packet,
    ) {
        let start = out.len();
        match self {
            Self::V3(codec, _) => codec.encode(v3(), out),
            Self::V5(codec, _) => codec.encode(v5(), out),
        }
        .expect("control packets are below the MQTT size limit");
        // MQTT 5 requires the server to discard a packet that exceeds the client's limit.
        if matches!(self, Self::V5(_, max_bytes) if out.len() - start > *max_bytes as usize) {
            out.truncate(start);
        }
    }
}

/// Clears the bridge bit of a CONNECT packet, which the codec library does not know. Returns `true`
/// if the bit was set.
fn take_bridge_bit(input: &mut [u8]) -> bool {
    let Some(at) = input.iter().skip(1).position(|byte| byte & 0x80 == 0) else { return false };
    let body = &mut input[at + 2..];
    let Some(known) = BRIDGE_PROTOCOLS.iter().find(|it| body.starts_with(it)) else { return false };
    body[known.len() - 1] &= 0x7f;
    true
}

/// Returns an upper bound on the encoded size of a publish.
pub(super) fn max_encoded_len(publish: &Publish) -> usize {
    // Bytes that a PUBLISH packet needs besides its topic and payload: the fixed header (4), the
    // topic length (2), the packet id (2) and the empty MQTT 5 properties (1).
    const OVERHEAD_BYTES: usize = 4 + 2 + 2 + 1;
    let properties_bytes = publish.properties.as_ref().map_or(0, |properties| properties.1);
    publish.topic.len() + publish.payload.len() + properties_bytes + OVERHEAD_BYTES
}

fn to_qos(requires_ack: bool) -> QoS {
    if requires_ack { QoS::AtLeastOnce } else { QoS::AtMostOnce }
}

fn to_disconnect_reason(error: DecodeError) -> DisconnectReasonCode {
    match error {
        DecodeError::MaxSizeExceeded { .. } => DisconnectReasonCode::PacketTooLarge,
        _ => DisconnectReasonCode::MalformedPacket,
    }
}

/// Converts a password to text. MQTT allows any bytes, so other bytes are just a wrong password.
fn decode_password(bytes: Option<Bytes>) -> Zeroizing<String> {
    Zeroizing::new(String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned())
}

/// Converts a PUBLISH packet whose body has `length` bytes.
fn convert_publish(
    publish: types::Publish,
    length: usize,
) -> Result<ClientPacket, DisconnectReasonCode> {
    if publish.qos == QoS::ExactlyOnce {
        return Err(DisconnectReasonCode::QosNotSupported);
    }
    let properties_bytes = length - publish.topic.len() - publish.payload.len();
    let properties = publish.properties.filter(|found| *found != v5::PublishProperties::default());
    Ok(ClientPacket::Publish(Publish {
        properties: properties.map(|properties| Box::new((properties, properties_bytes))),
        topic: publish.topic.into(),
        payload: publish.payload,
        packet_id: publish.packet_id,
        dup: publish.dup,
        is_retained: publish.retain,
    }))
}

fn convert_v3(
    packet: v3::Packet,
    length: usize,
    is_bridge: bool,
) -> Result<ClientPacket, DisconnectReasonCode> {
    // With MQTT 3.1.1, send a client's own messages back to it. A radio takes this echo as
    // confirmation that its message arrived. A broker would pass it on as a second message.
    let options =
        |qos| SubscriptionOptions { requires_ack: qos != QoS::AtMostOnce, echo: !is_bridge };
    Ok(match packet {
        v3::Packet::Publish(publish) => convert_publish(*publish, length)?,
        v3::Packet::PublishAck { packet_id } => ClientPacket::PubAck(packet_id),
        v3::Packet::Subscribe { packet_id, topic_filters } => {
            let filters = topic_filters.into_iter();
            let filters = filters.map(|(filter, qos)| (filter.into(), options(qos)));
            ClientPacket::Subscribe(packet_id, filters.collect())
        }
        v3::Packet::Unsubscribe { packet_id, topic_filters } => ClientPacket::Unsubscribe(
            packet_id,
            topic_filters.into_iter().map(Into::into).collect(),
        ),
        v3::Packet::PingRequest => ClientPacket::PingReq,
        v3::Packet::Disconnect => ClientPacket::Disconnect,
        _ => return Err(DisconnectReasonCode::ProtocolError),
    })
}

fn convert_v5(packet: v5::Packet, length: usize) -> Result<ClientPacket, DisconnectReasonCode> {
    Ok(match packet {
        v5::Packet::Publish(publish) => {
            let alias = publish.properties.as_ref().and_then(|properties| properties.topic_alias);
            match &publish {
                _ if alias.is_some() => return Err(DisconnectReasonCode::TopicAliasInvalid),
                publish if publish.retain => return Err(DisconnectReasonCode::RetainNotSupported),
                publish if publish.topic.is_empty() => {
                    return Err(DisconnectReasonCode::ProtocolError);
                }
                _ => convert_publish(*publish, length)?,
            }
        }
        // Close the connection if the gateway rejects a message from the server. The message is
        // sent again after the gateway reconnects.
        v5::Packet::PublishAck(ack) if u8::from(ack.reason_code) >= 0x80 => {
            return Err(DisconnectReasonCode::UnspecifiedError);
        }
        v5::Packet::PublishAck(ack) => ClientPacket::PubAck(ack.packet_id),
        v5::Packet::Subscribe(subscribe) => {
            if subscribe.id.is_some() {
                return Err(DisconnectReasonCode::SubscriptionIdentifiersNotSupported);
            }
            let filters = subscribe.topic_filters.into_iter().map(|(filter, options)| {
                let requires_ack = options.qos != QoS::AtMostOnce;
                (filter.into(), SubscriptionOptions { requires_ack, echo: !options.no_local })
            });
            ClientPacket::Subscribe(subscribe.packet_id, filters.collect())
        }
        v5::Packet::Unsubscribe(unsubscribe) => {
            let filters = unsubscribe.topic_filters.into_iter().map(Into::into);
            ClientPacket::Unsubscribe(unsubscribe.packet_id, filters.collect())
        }
        v5::Packet::PingRequest => ClientPacket::PingReq,
        v5::Packet::Disconnect(_) => ClientPacket::Disconnect,
        _ => return Err(DisconnectReasonCode::ProtocolError),
    })
}
