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
    Refused,
    topics::{Unfit, Wish},
};

/// The largest packet that is read. Nodes publish some 500 bytes.
pub(super) const PACKET_BYTES_MAX: u32 = 4096;
/// What an answer to a protocol says that nobody here speaks: 3.1.1 has a word for it, and it is the oldest.
pub(super) const UNKNOWN_PROTOCOL: [u8; 4] = [0x20, 2, 0, 1];

/// What a client sends once it is connected.
#[derive(Debug)]
pub(super) enum Packet {
    Publish(Publish),
    /// It has taken the one with this id.
    Taken(NonZeroU16),
    Subscribe(NonZeroU16, Vec<(String, Wish)>),
    Unsubscribe(NonZeroU16, Vec<String>),
    Ping,
    Goodbye,
}

/// Something that is published, in either direction.
#[derive(Clone, Debug)]
pub(super) struct Publish {
    pub(super) topic: String,
    pub(super) payload: Bytes,
    /// Set where it has to be acknowledged.
    pub(super) id: Option<NonZeroU16>,
    /// Whether it was sent before.
    pub(super) is_repeat: bool,
}

/// How a client introduces itself.
pub(super) struct Connect {
    pub(super) client_id: String,
    pub(super) user: String,
    pub(super) password: Zeroizing<String>,
    /// Seconds within which it says something; 0 is never.
    pub(super) keep_alive: u16,
    /// What it takes at once, and how large; version 5 tells.
    pub(super) window: u16,
    pub(super) packet_bytes_max: u32,
}

/// What a client is told when it comes in.
pub(super) struct Welcome {
    /// The keep-alive, where another one counts than it asked for.
    pub(super) keep_alive: Option<u16>,
    /// The id that it has, where it brought none.
    pub(super) client_id: Option<String>,
    /// How many packets may wait for their acknowledgement.
    pub(super) window: u16,
}

/// One of the two protocols, with what it has read of a packet.
pub(super) enum Codec {
    V3(v3::Codec),
    V5(v5::Codec),
}

impl Codec {
    /// Finds out what the client speaks, from the first bytes of what it sends.
    pub(super) fn find(input: &mut BytesMut) -> Result<Option<Self>, DecodeError> {
        Ok(VersionCodec.decode(input)?.map(|version| match version {
            ProtocolVersion::MQTT3 => Self::V3(v3::Codec::new(PACKET_BYTES_MAX)),
            ProtocolVersion::MQTT5 => Self::V5(v5::Codec::new(PACKET_BYTES_MAX, 0)),
        }))
    }

    pub(super) fn is_v5(&self) -> bool {
        matches!(self, Self::V5(_))
    }

    /// Reads the first packet.
    pub(super) fn connect(&mut self, input: &mut BytesMut) -> Result<Option<Connect>, Reason> {
        let connect = match self {
            Self::V3(codec) => match codec.decode(input).map_err(reason)? {
                None => return Ok(None),
                Some((v3::Packet::Connect(connect), _)) => Connect {
                    client_id: connect.client_id.into(),
                    user: connect.username.unwrap_or_default().into(),
                    password: password(connect.password)?,
                    keep_alive: connect.keep_alive,
                    window: u16::MAX,
                    packet_bytes_max: u32::MAX,
                },
                Some(_) => return Err(Reason::ProtocolError),
            },
            Self::V5(codec) => match codec.decode(input).map_err(reason)? {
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
                        user: connect.username.unwrap_or_default().into(),
                        password: password(connect.password)?,
                        keep_alive: connect.keep_alive,
                        window: connect.receive_max.map_or(u16::MAX, NonZeroU16::get),
                        packet_bytes_max: connect.max_packet_size.map_or(u32::MAX, Into::into),
                    }
                }
                Some(_) => return Err(Reason::ProtocolError),
            },
        };
        Ok(Some(connect))
    }

    /// Reads the next packet.
    pub(super) fn read(&mut self, input: &mut BytesMut) -> Result<Option<Packet>, Reason> {
        match self {
            Self::V3(codec) => {
                codec.decode(input).map_err(reason)?.map(|(packet, _)| read_v3(packet)).transpose()
            }
            Self::V5(codec) => {
                codec.decode(input).map_err(reason)?.map(|(packet, _)| read_v5(packet)).transpose()
            }
        }
    }

    /// Says yes.
    pub(super) fn welcome(&mut self, welcome: Welcome, out: &mut BytesMut) {
        let v3 = v3::ConnectAck {
            return_code: v3::ConnectAckReason::ConnectionAccepted,
            session_present: false,
        };
        let v5 = || v5::ConnectAck {
            session_expiry_interval_secs: Some(0),
            receive_max: NonZeroU16::new(welcome.window).expect("a window has room"),
            max_qos: QoS::AtLeastOnce,
            max_packet_size: Some(PACKET_BYTES_MAX),
            assigned_client_id: welcome.client_id.map(Into::into),
            retain_available: false,
            subscription_identifiers_available: false,
            shared_subscription_available: false,
            server_keepalive_sec: welcome.keep_alive,
            ..v5::ConnectAck::default()
        };
        self.write(out, || v3::Packet::ConnectAck(v3), || v5::Packet::ConnectAck(Box::new(v5())));
    }

    /// Says no. Phones try no more after a word about the login, so that one is for wrong logins alone.
    pub(super) fn refuse(&mut self, refused: Refused, out: &mut BytesMut) {
        use {v3::ConnectAckReason as V3, v5::ConnectAckReason as V5};
        let (v3, v5) = match refused {
            Refused::BadLogin => (V3::BadUserNameOrPassword, V5::BadUserNameOrPassword),
            Refused::Unavailable => (V3::ServiceUnavailable, V5::ServerUnavailable),
        };
        self.no(v3, v5, out);
    }

    /// Says that nobody can tell which node this is.
    pub(super) fn refuse_id(&mut self, out: &mut BytesMut) {
        let v3 = v3::ConnectAckReason::IdentifierRejected;
        self.no(v3, v5::ConnectAckReason::ClientIdentifierNotValid, out);
    }

    /// Says what is wrong with the first packet; 3.1.1 has no words for it.
    pub(super) fn refuse_packet(&mut self, reason: Reason, out: &mut BytesMut) {
        let reason = v5::ConnectAckReason::try_from(u8::from(reason));
        if let (Self::V5(_), Ok(reason)) = (&self, reason) {
            self.no(v3::ConnectAckReason::Reserved, reason, out);
        }
    }

    fn no(&mut self, v3: v3::ConnectAckReason, v5: v5::ConnectAckReason, out: &mut BytesMut) {
        let v3 = v3::ConnectAck { return_code: v3, session_present: false };
        let v5 = || v5::ConnectAck { reason_code: v5, ..v5::ConnectAck::default() };
        self.write(out, || v3::Packet::ConnectAck(v3), || v5::Packet::ConnectAck(Box::new(v5())));
    }

    /// Says that a packet was taken, or in version 5 why not: 3.1.1 can only say yes, and would send it for ever.
    pub(super) fn taken(&mut self, packet_id: NonZeroU16, reason_code: Taken, out: &mut BytesMut) {
        let ack = || v5::PublishAck { packet_id, reason_code, ..v5::PublishAck::default() };
        let v3 = v3::Packet::PublishAck { packet_id };
        self.write(out, || v3, || v5::Packet::PublishAck(ack()));
    }

    /// Says what became of filters.
    pub(super) fn subscribed(
        &mut self,
        packet_id: NonZeroU16,
        results: &[Result<Wish, Unfit>],
        out: &mut BytesMut,
    ) {
        let v3 = || {
            let status = results.iter().map(|result| match result {
                Ok(wish) => v3::SubscribeReturnCode::Success(quality(wish.is_acknowledged)),
                Err(_) => v3::SubscribeReturnCode::Failure,
            });
            v3::Packet::SubscribeAck { packet_id, status: status.collect() }
        };
        let v5 = || {
            use v5::SubscribeAckReason as Code;
            let status = results.iter().map(|result| match result {
                Ok(Wish { is_acknowledged: true, .. }) => Code::GrantedQos1,
                Ok(_) => Code::GrantedQos0,
                Err(Unfit::NoFilter) => Code::TopicFilterInvalid,
                Err(Unfit::Shared) => Code::SharedSubscriptionNotSupported,
                Err(Unfit::TooMany) => Code::QuotaExceeded,
                Err(Unfit::Foreign) => Code::NotAuthorized,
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
        self.write(out, v3, v5);
    }

    /// Says which filters were there.
    pub(super) fn unsubscribed(
        &mut self,
        packet_id: NonZeroU16,
        were: &[bool],
        out: &mut BytesMut,
    ) {
        let v5 = || {
            use v5::UnsubscribeAckReason::{NoSubscriptionExisted, Success};
            let status = were.iter().map(|was| if *was { Success } else { NoSubscriptionExisted });
            let status = status.collect();
            let (properties, reason_string) = Default::default();
            let ack = v5::UnsubscribeAck { packet_id, properties, reason_string, status };
            v5::Packet::UnsubscribeAck(ack)
        };
        self.write(out, || v3::Packet::UnsubscribeAck { packet_id }, v5);
    }

    /// Answers a ping.
    pub(super) fn pong(&mut self, out: &mut BytesMut) {
        self.write(out, || v3::Packet::PingResponse, || v5::Packet::PingResponse);
    }

    /// Publishes something to the client.
    pub(super) fn publish(&mut self, publish: Publish, out: &mut BytesMut) {
        let published = Box::new(Published {
            dup: publish.is_repeat,
            retain: false,
            qos: quality(publish.id.is_some()),
            topic: publish.topic.into(),
            packet_id: publish.id,
            payload: publish.payload,
            properties: None,
        });
        match self {
            Self::V3(codec) => codec.encode(v3::Packet::Publish(published), out),
            Self::V5(codec) => codec.encode(v5::Packet::Publish(published), out),
        }
        .expect("what we publish is small");
    }

    /// Says why the connection ends; 3.1.1 has no words for it.
    pub(super) fn goodbye(&mut self, reason_code: Reason, out: &mut BytesMut) {
        if let Self::V5(codec) = self {
            let goodbye = v5::Disconnect { reason_code, ..v5::Disconnect::default() };
            codec.encode(v5::Packet::Disconnect(goodbye), out).expect("it is small");
        }
    }

    fn write(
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
pub(super) fn packet_bytes(publish: &Publish) -> usize {
    // The first byte and the length, the topic's length, an id, and version 5's empty properties.
    const BESIDE: usize = 4 + 2 + 2 + 1;
    publish.topic.len() + publish.payload.len() + BESIDE
}

fn quality(is_acknowledged: bool) -> QoS {
    if is_acknowledged { QoS::AtLeastOnce } else { QoS::AtMostOnce }
}

fn reason(error: DecodeError) -> Reason {
    match error {
        DecodeError::MaxSizeExceeded { .. } => Reason::PacketTooLarge,
        _ => Reason::MalformedPacket,
    }
}

fn password(bytes: Option<Bytes>) -> Result<Zeroizing<String>, Reason> {
    let bytes = bytes.unwrap_or_default();
    let text = str::from_utf8(&bytes).map_err(|_| Reason::PayloadFormatInvalid)?;
    Ok(Zeroizing::new(text.to_owned()))
}

fn published(publish: Published) -> Result<Packet, Reason> {
    if publish.qos == QoS::ExactlyOnce {
        return Err(Reason::QosNotSupported);
    }
    Ok(Packet::Publish(Publish {
        topic: publish.topic.into(),
        payload: publish.payload,
        id: publish.packet_id,
        is_repeat: publish.dup,
    }))
}

fn read_v3(packet: v3::Packet) -> Result<Packet, Reason> {
    // What a node publishes comes back to it: that is how it knows that its packet got here.
    let wish = |quality| Wish { is_acknowledged: quality != QoS::AtMostOnce, comes_back: true };
    Ok(match packet {
        v3::Packet::Publish(publish) => published(*publish)?,
        v3::Packet::PublishAck { packet_id } => Packet::Taken(packet_id),
        v3::Packet::Subscribe { packet_id, topic_filters } => {
            let filters = topic_filters.into_iter();
            let filters = filters.map(|(filter, quality)| (filter.into(), wish(quality)));
            Packet::Subscribe(packet_id, filters.collect())
        }
        v3::Packet::Unsubscribe { packet_id, topic_filters } => {
            Packet::Unsubscribe(packet_id, topic_filters.into_iter().map(Into::into).collect())
        }
        v3::Packet::PingRequest => Packet::Ping,
        v3::Packet::Disconnect => Packet::Goodbye,
        _ => return Err(Reason::ProtocolError),
    })
}

fn read_v5(packet: v5::Packet) -> Result<Packet, Reason> {
    Ok(match packet {
        v5::Packet::Publish(publish) => {
            let alias = publish.properties.as_ref().and_then(|properties| properties.topic_alias);
            match &publish {
                _ if alias.is_some() => return Err(Reason::TopicAliasInvalid),
                publish if publish.retain => return Err(Reason::RetainNotSupported),
                publish if publish.topic.is_empty() => return Err(Reason::ProtocolError),
                _ => published(*publish)?,
            }
        }
        // One that refuses what it is to transmit begins anew: what it got is given out again then.
        v5::Packet::PublishAck(ack) if u8::from(ack.reason_code) >= 0x80 => {
            return Err(Reason::UnspecifiedError);
        }
        v5::Packet::PublishAck(ack) => Packet::Taken(ack.packet_id),
        v5::Packet::Subscribe(subscribe) => {
            if subscribe.id.is_some() {
                return Err(Reason::SubscriptionIdentifiersNotSupported);
            }
            let filters = subscribe.topic_filters.into_iter().map(|(filter, options)| {
                let is_acknowledged = options.qos != QoS::AtMostOnce;
                (filter.into(), Wish { is_acknowledged, comes_back: !options.no_local })
            });
            Packet::Subscribe(subscribe.packet_id, filters.collect())
        }
        v5::Packet::Unsubscribe(unsubscribe) => {
            let filters = unsubscribe.topic_filters.into_iter().map(Into::into);
            Packet::Unsubscribe(unsubscribe.packet_id, filters.collect())
        }
        v5::Packet::PingRequest => Packet::Ping,
        v5::Packet::Disconnect(_) => Packet::Goodbye,
        _ => return Err(Reason::ProtocolError),
    })
}
