//! Packets of MQTT 3.1.1 and 5 in one form. What differs between the two stays here, and in what a session may do.

use std::num::NonZeroU16;

use bytes::{Bytes, BytesMut};
use rmqtt_codec::{
    error::DecodeError,
    types::{Publish as Published, QoS},
    v3, v5,
    version::{ProtocolVersion, VersionCodec},
};
use tokio_util::codec::{Decoder as _, Encoder as _};
use zeroize::Zeroizing;

pub(super) use v5::{DisconnectReasonCode as Reason, PublishAckReason as Taken};

use super::{
    LoginError,
    topics::{SubscribeError, SubscriptionOptions},
};

/// The largest packet that is read. Nodes publish some 500 bytes.
pub(super) const MAX_PACKET_BYTES: u32 = 4096;
/// What an answer to a protocol says that nobody here speaks: 3.1.1 has a word for it, and it is the oldest.
pub(super) const CONNACK_UNSUPPORTED_PROTOCOL: [u8; 4] = [0x20, 2, 0, 1];

/// What a client sends once it is connected.
#[derive(Debug)]
pub(super) enum ClientPacket {
    Publish(Publish),
    /// It has taken the one with this id.
    PubAck(NonZeroU16),
    Subscribe(NonZeroU16, Vec<(String, SubscriptionOptions)>),
    Unsubscribe(NonZeroU16, Vec<String>),
    PingReq,
    Disconnect,
}

/// Something that is published, in either direction.
#[derive(Clone, Debug)]
pub(super) struct Publish {
    pub(super) topic: String,
    pub(super) payload: Bytes,
    /// Set where it has to be acknowledged.
    pub(super) packet_id: Option<NonZeroU16>,
    /// Whether it was sent before.
    pub(super) dup: bool,
}

/// How a client introduces itself.
pub(super) struct Connect {
    pub(super) client_id: String,
    pub(super) username: String,
    pub(super) password: Zeroizing<String>,
    /// Seconds within which it says something; 0 is never.
    pub(super) keep_alive: u16,
    /// What it takes at once, and how large; version 5 tells.
    pub(super) receive_max: u16,
    pub(super) max_packet_bytes: u32,
}

/// What a client is told when it comes in.
pub(super) struct ConnAck {
    /// The keep-alive, where another one counts than it asked for.
    pub(super) keep_alive: Option<u16>,
    /// The id that it has, where it brought none.
    pub(super) assigned_client_id: Option<String>,
    /// How many packets may wait for their acknowledgement.
    pub(super) receive_max: u16,
}

/// One of the two protocols, with what it has read of a packet.
pub(super) enum MqttCodec {
    V3(v3::Codec),
    V5(v5::Codec),
}

impl MqttCodec {
    /// Finds out what the client speaks, from the first bytes of what it sends.
    pub(super) fn detect(input: &mut BytesMut) -> Result<Option<Self>, DecodeError> {
        Ok(VersionCodec.decode(input)?.map(|version| match version {
            ProtocolVersion::MQTT3 => Self::V3(v3::Codec::new(MAX_PACKET_BYTES)),
            ProtocolVersion::MQTT5 => Self::V5(v5::Codec::new(MAX_PACKET_BYTES, 0)),
        }))
    }

    pub(super) fn is_v5(&self) -> bool {
        matches!(self, Self::V5(_))
    }

    /// Reads the first packet.
    pub(super) fn decode_connect(
        &mut self,
        input: &mut BytesMut,
    ) -> Result<Option<Connect>, Reason> {
        let connect = match self {
            Self::V3(codec) => match codec.decode(input).map_err(to_disconnect_reason)? {
                None => return Ok(None),
                Some((v3::Packet::Connect(connect), _)) => Connect {
                    client_id: connect.client_id.into(),
                    username: connect.username.unwrap_or_default().into(),
                    password: decode_password(connect.password)?,
                    keep_alive: connect.keep_alive,
                    receive_max: u16::MAX,
                    max_packet_bytes: u32::MAX,
                },
                Some(_) => return Err(Reason::ProtocolError),
            },
            Self::V5(codec) => match codec.decode(input).map_err(to_disconnect_reason)? {
                None => return Ok(None),
                Some((v5::Packet::Connect(connect), _)) => {
                    if connect.auth_method.is_some() {
                        return Err(Reason::BadAuthenticationMethod);
                    }
                    // Wills are taken and never told to anybody; but not what we could not keep to.
                    if let Some(will) = &connect.last_will {
                        match will.qos {
                            QoS::ExactlyOnce => return Err(Reason::QosNotSupported),
                            _ if will.retain => return Err(Reason::RetainNotSupported),
                            _ => {}
                        }
                    }
                    Connect {
                        client_id: connect.client_id.into(),
                        username: connect.username.unwrap_or_default().into(),
                        password: decode_password(connect.password)?,
                        keep_alive: connect.keep_alive,
                        receive_max: connect.receive_max.map_or(u16::MAX, NonZeroU16::get),
                        max_packet_bytes: connect.max_packet_size.map_or(u32::MAX, Into::into),
                    }
                }
                Some(_) => return Err(Reason::ProtocolError),
            },
        };
        Ok(Some(connect))
    }

    /// Reads the next packet.
    pub(super) fn decode(&mut self, input: &mut BytesMut) -> Result<Option<ClientPacket>, Reason> {
        match self {
            Self::V3(codec) => codec
                .decode(input)
                .map_err(to_disconnect_reason)?
                .map(|(packet, _)| convert_v3(packet))
                .transpose(),
            Self::V5(codec) => codec
                .decode(input)
                .map_err(to_disconnect_reason)?
                .map(|(packet, _)| convert_v5(packet))
                .transpose(),
        }
    }

    /// Says yes.
    pub(super) fn encode_connack(&mut self, connack: ConnAck, out: &mut BytesMut) {
        let v3 = v3::ConnectAck {
            return_code: v3::ConnectAckReason::ConnectionAccepted,
            session_present: false,
        };
        let v5 = || v5::ConnectAck {
            session_expiry_interval_secs: Some(0),
            receive_max: NonZeroU16::new(connack.receive_max).expect("a window has room"),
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

    /// Says no. Phones try no more after a word about the login, so that one is for wrong logins alone.
    pub(super) fn reject_login(&mut self, error: LoginError, out: &mut BytesMut) {
        use {v3::ConnectAckReason as V3, v5::ConnectAckReason as V5};
        let (v3, v5) = match error {
            LoginError::BadCredentials => (V3::BadUserNameOrPassword, V5::BadUserNameOrPassword),
            LoginError::Unavailable => (V3::ServiceUnavailable, V5::ServerUnavailable),
        };
        self.encode_connack_error(v3, v5, out);
    }

    /// Says that nobody can tell which node this is.
    pub(super) fn reject_client_id(&mut self, out: &mut BytesMut) {
        let v3 = v3::ConnectAckReason::IdentifierRejected;
        self.encode_connack_error(v3, v5::ConnectAckReason::ClientIdentifierNotValid, out);
    }

    /// Says what is wrong with the first packet; 3.1.1 has no words for it.
    pub(super) fn reject_connect(&mut self, reason: Reason, out: &mut BytesMut) {
        let reason = v5::ConnectAckReason::try_from(u8::from(reason));
        if let (Self::V5(_), Ok(reason)) = (&self, reason) {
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

    /// Says that a packet was taken, or in version 5 why not: 3.1.1 can only say yes, and would send it for ever.
    pub(super) fn encode_puback(
        &mut self,
        packet_id: NonZeroU16,
        reason_code: Taken,
        out: &mut BytesMut,
    ) {
        let ack = || v5::PublishAck { packet_id, reason_code, ..v5::PublishAck::default() };
        let v3 = v3::Packet::PublishAck { packet_id };
        self.encode(out, || v3, || v5::Packet::PublishAck(ack()));
    }

    /// Says what became of filters.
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
            use v5::SubscribeAckReason as Code;
            let status = results.iter().map(|result| match result {
                Ok(SubscriptionOptions { requires_ack: true, .. }) => Code::GrantedQos1,
                Ok(_) => Code::GrantedQos0,
                Err(SubscribeError::InvalidFilter) => Code::TopicFilterInvalid,
                Err(SubscribeError::SharedSubscription) => Code::SharedSubscriptionNotSupported,
                Err(SubscribeError::TooManyFilters) => Code::QuotaExceeded,
                Err(SubscribeError::NotMeshTopic) => Code::NotAuthorized,
            });
            let status = status.collect();
            let (properties, reason_string) = Default::default();
            v5::Packet::SubscribeAck(v5::SubscribeAck {
                packet_id,
                properties,
                reason_string,
                status,
            })
        };
        self.encode(out, v3, v5);
    }

    /// Says which filters were there.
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

    /// Answers a ping.
    pub(super) fn encode_pingresp(&mut self, out: &mut BytesMut) {
        self.encode(out, || v3::Packet::PingResponse, || v5::Packet::PingResponse);
    }

    /// Publishes something to the client.
    pub(super) fn encode_publish(&mut self, publish: Publish, out: &mut BytesMut) {
        let packet = Box::new(Published {
            dup: publish.dup,
            retain: false,
            qos: to_qos(publish.packet_id.is_some()),
            topic: publish.topic.into(),
            packet_id: publish.packet_id,
            payload: publish.payload,
            properties: None,
        });
        match self {
            Self::V3(codec) => codec.encode(v3::Packet::Publish(packet), out),
            Self::V5(codec) => codec.encode(v5::Packet::Publish(packet), out),
        }
        .expect("what we publish is small");
    }

    /// Says why the connection ends; 3.1.1 has no words for it.
    pub(super) fn encode_disconnect(&mut self, reason_code: Reason, out: &mut BytesMut) {
        if let Self::V5(codec) = self {
            let disconnect = v5::Disconnect { reason_code, ..v5::Disconnect::default() };
            codec.encode(v5::Packet::Disconnect(disconnect), out).expect("it is small");
        }
    }

    fn encode(
        &mut self,
        out: &mut BytesMut,
        v3: impl FnOnce() -> v3::Packet,
        v5: impl FnOnce() -> v5::Packet,
    ) {
        match self {
            Self::V3(codec) => codec.encode(v3(), out),
            Self::V5(codec) => codec.encode(v5(), out),
        }
        .expect("answers are small");
    }
}

/// What a publish takes on the wire, at most.
pub(super) fn max_encoded_len(publish: &Publish) -> usize {
    // The first byte and the length, the topic's length, an id, and version 5's empty properties.
    const OVERHEAD_BYTES: usize = 4 + 2 + 2 + 1;
    publish.topic.len() + publish.payload.len() + OVERHEAD_BYTES
}

fn to_qos(requires_ack: bool) -> QoS {
    if requires_ack { QoS::AtLeastOnce } else { QoS::AtMostOnce }
}

fn to_disconnect_reason(error: DecodeError) -> Reason {
    match error {
        DecodeError::MaxSizeExceeded { .. } => Reason::PacketTooLarge,
        _ => Reason::MalformedPacket,
    }
}

fn decode_password(bytes: Option<Bytes>) -> Result<Zeroizing<String>, Reason> {
    let bytes = bytes.unwrap_or_default();
    let text = str::from_utf8(&bytes).map_err(|_| Reason::PayloadFormatInvalid)?;
    Ok(Zeroizing::new(text.to_owned()))
}

fn convert_publish(publish: Published) -> Result<ClientPacket, Reason> {
    if publish.qos == QoS::ExactlyOnce {
        return Err(Reason::QosNotSupported);
    }
    Ok(ClientPacket::Publish(Publish {
        topic: publish.topic.into(),
        payload: publish.payload,
        packet_id: publish.packet_id,
        dup: publish.dup,
    }))
}

fn convert_v3(packet: v3::Packet) -> Result<ClientPacket, Reason> {
    // What a node publishes comes back to it: that is how it knows that its packet got here.
    let options = |qos| SubscriptionOptions { requires_ack: qos != QoS::AtMostOnce, echo: true };
    Ok(match packet {
        v3::Packet::Publish(publish) => convert_publish(*publish)?,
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
        _ => return Err(Reason::ProtocolError),
    })
}

fn convert_v5(packet: v5::Packet) -> Result<ClientPacket, Reason> {
    Ok(match packet {
        v5::Packet::Publish(publish) => {
            let alias = publish.properties.as_ref().and_then(|properties| properties.topic_alias);
            match &publish {
                _ if alias.is_some() => return Err(Reason::TopicAliasInvalid),
                publish if publish.retain => return Err(Reason::RetainNotSupported),
                publish if publish.topic.is_empty() => return Err(Reason::ProtocolError),
                _ => convert_publish(*publish)?,
            }
        }
        // One that refuses what it is to transmit begins anew: what it got is given out again then.
        v5::Packet::PublishAck(ack) if u8::from(ack.reason_code) >= 0x80 => {
            return Err(Reason::UnspecifiedError);
        }
        v5::Packet::PublishAck(ack) => ClientPacket::PubAck(ack.packet_id),
        v5::Packet::Subscribe(subscribe) => {
            if subscribe.id.is_some() {
                return Err(Reason::SubscriptionIdentifiersNotSupported);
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
        _ => return Err(Reason::ProtocolError),
    })
}
