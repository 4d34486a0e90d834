//! The stream protocol between a radio and an application, used on serial links and TCP port 4403.
//!
//! A frame consists of the magic bytes `94 c3`, a 2-byte big-endian length and a protobuf message.
//! The radio may print log text between frames. Frames have no checksum, so a decoder
//! resynchronizes by searching for the next magic bytes.

use std::mem::take;

use bytes::Bytes;
use prost::{Message, Oneof};

use crate::{MalformedPacket, Packet, User};

/// Magic bytes at the start of every frame.
const MAGIC: [u8; 2] = [0x94, 0xc3];
/// Size of the frame header, which holds the magic bytes and the length.
const HEADER_BYTES: usize = 4;
/// Maximum size of the message in a frame, limited by the radio's buffer.
pub const MAX_FRAME_BYTES: usize = 512;
/// Bytes that wake a sleeping radio without starting a frame.
pub const WAKE_UP: [u8; 32] = [0xc3; 32];
/// A special id for a configuration request. With this id, the radio sends only its configuration
/// and omits its list of known mesh nodes.
pub const CONFIG_ONLY_ID: u32 = 69_420;
/// Prefix of the MQTT topic on which a bridge publishes [`KnownNode`] messages. The node id of the
/// bridge's radio follows the prefix.
pub const KNOWN_NODE_TOPIC_PREFIX: &str = "kosmo/mesh/nodes/";

/// A message from an application to a radio.
#[derive(Clone, PartialEq, Message)]
pub struct ToRadio {
    /// The message content, or `None` for message types that this crate does not define.
    #[prost(oneof = "ToRadioPayload", tags = "1, 3, 4, 6, 7")]
    pub payload: Option<ToRadioPayload>,
}

/// The content of a [`ToRadio`] message.
#[derive(Clone, PartialEq, Oneof)]
pub enum ToRadioPayload {
    /// An unencrypted packet for the radio to send under its own identity. The `from` field does
    /// not change the sender.
    #[prost(message, tag = "1")]
    Packet(Packet),
    /// Requests the radio's configuration. The radio echoes this request id when it has finished.
    #[prost(uint32, tag = "3")]
    WantConfig(u32),
    /// The application is disconnecting.
    #[prost(bool, tag = "4")]
    Disconnect(bool),
    /// A message that the application received from the MQTT server.
    #[prost(message, tag = "6")]
    MqttProxy(MqttProxyMessage),
    /// A heartbeat that keeps the connection open.
    #[prost(message, tag = "7")]
    Heartbeat(()),
}

/// A message from a radio to an application.
#[derive(Clone, PartialEq, Message)]
pub struct FromRadio {
    /// Sequence number of the message.
    #[prost(uint32, tag = "1")]
    pub id: u32,
    /// The message content, or `None` for message types that this crate does not define.
    #[prost(oneof = "FromRadioPayload", tags = "2, 3, 4, 7, 8, 9, 10, 11, 14")]
    pub payload: Option<FromRadioPayload>,
}

/// The content of a [`FromRadio`] message.
#[derive(Clone, PartialEq, Oneof)]
pub enum FromRadioPayload {
    /// A received packet or a delivery report, decrypted if the radio has the key.
    #[prost(message, tag = "2")]
    Packet(Packet),
    /// The radio's own identity.
    #[prost(message, tag = "3")]
    MyInfo(MyNodeInfo),
    /// An entry of the radio's node database, which is part of the configuration.
    #[prost(message, tag = "4")]
    KnownNode(KnownNode),
    /// Marks the end of the configuration. Holds the request id from
    /// [`ToRadioPayload::WantConfig`].
    #[prost(uint32, tag = "7")]
    ConfigComplete(u32),
    /// The radio has just booted and has no session with the application.
    #[prost(bool, tag = "8")]
    Rebooted(bool),
    /// The configuration of one firmware module.
    #[prost(message, tag = "9")]
    ModuleConfig(ModuleConfig),
    /// One of the radio's 8 channel slots.
    #[prost(message, tag = "10")]
    Channel(ChannelSlot),
    /// The status of the transmit queue. Also sent in response to heartbeats and to each
    /// [`ToRadioPayload::Packet`].
    #[prost(message, tag = "11")]
    QueueStatus(QueueStatus),
    /// A message for the application to publish to the MQTT server.
    #[prost(message, tag = "14")]
    MqttProxy(MqttProxyMessage),
}

/// The radio's own identity.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct MyNodeInfo {
    /// The radio's node number.
    #[prost(uint32, tag = "1")]
    pub number: u32,
}

/// An entry of a radio's node database. The position and the device metrics are not decoded.
#[derive(Clone, PartialEq, Message)]
pub struct KnownNode {
    /// The node's number.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// The node's names and public key, if the radio has received them.
    #[prost(message, optional, tag = "2")]
    pub user: Option<User>,
    /// Signal-to-noise ratio of the node's last packet, in dB.
    #[prost(float, tag = "4")]
    pub snr: f32,
    /// Time of the node's last packet in Unix seconds, or 0 if the radio's clock was not set.
    #[prost(fixed32, tag = "5")]
    pub last_heard: u32,
    /// Index of the channel slot on which the radio received the node's names.
    #[prost(uint32, tag = "7")]
    pub channel: u32,
    /// Whether the node's last packet had passed through MQTT.
    #[prost(bool, tag = "8")]
    pub via_mqtt: bool,
    /// Number of hops that the node's last packet traveled, if known.
    #[prost(uint32, optional, tag = "9")]
    pub hops_away: Option<u32>,
    /// Whether the radio's owner has blocked the node.
    #[prost(bool, tag = "11")]
    pub is_ignored: bool,
}

impl KnownNode {
    /// Decodes an entry.
    ///
    /// # Errors
    /// Returns [`MalformedPacket`] if the bytes are invalid or do not fit in a frame.
    pub fn parse(bytes: &[u8]) -> Result<Self, MalformedPacket> {
        if bytes.len() > MAX_FRAME_BYTES {
            return Err(MalformedPacket);
        }
        Ok(Self::decode(bytes)?)
    }
}

/// The configuration of a firmware module. Only the MQTT module is decoded.
#[derive(Clone, PartialEq, Message)]
pub struct ModuleConfig {
    /// The MQTT module's configuration.
    #[prost(message, optional, tag = "1")]
    pub mqtt: Option<MqttModuleConfig>,
}

/// A radio's MQTT settings. The credentials are not decoded.
#[derive(Clone, PartialEq, Message)]
pub struct MqttModuleConfig {
    /// Whether MQTT is enabled.
    #[prost(bool, tag = "1")]
    pub enabled: bool,
    /// Whether packets stay encrypted when they are published to MQTT.
    #[prost(bool, tag = "5")]
    pub encryption_enabled: bool,
    /// Prefix of the radio's MQTT topics, or empty if not configured.
    #[prost(string, tag = "8")]
    pub root: String,
    /// Whether a connected application acts as the radio's MQTT proxy.
    #[prost(bool, tag = "9")]
    pub proxy_enabled: bool,
}

/// One of a radio's channel slots.
#[derive(Clone, PartialEq, Message)]
pub struct ChannelSlot {
    /// Index of the channel slot.
    #[prost(int32, tag = "1")]
    pub index: i32,
    /// The channel's key and MQTT settings.
    #[prost(message, optional, tag = "2")]
    pub settings: Option<ChannelSettings>,
    /// The channel's role: 0 for disabled, 1 for primary, 2 for secondary.
    #[prost(int32, tag = "3")]
    pub role: i32,
}

/// The key and the MQTT settings of a [`ChannelSlot`].
#[derive(Clone, PartialEq, Message, derive_more::Debug)]
#[prost(skip_debug)]
pub struct ChannelSettings {
    /// The channel key. A secondary channel without a key uses the key of the primary channel.
    // `Debug` omits the key to keep it out of logs.
    #[debug(skip)]
    #[prost(bytes = "vec", tag = "2")]
    pub key: Vec<u8>,
    /// Whether packets on this channel are published to the MQTT server.
    #[prost(bool, tag = "5")]
    pub uplink_enabled: bool,
    /// Whether packets from the MQTT server are transmitted on this channel.
    #[prost(bool, tag = "6")]
    pub downlink_enabled: bool,
}

/// The status of a radio's transmit queue.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct QueueStatus {
    /// 0 if the packet was queued, otherwise a [`RoutingError`](crate::RoutingError) value.
    #[prost(int32, tag = "1")]
    pub error: i32,
    /// Number of free queue slots.
    #[prost(uint32, tag = "2")]
    pub free: u32,
    /// Total number of queue slots.
    #[prost(uint32, tag = "3")]
    pub capacity: u32,
    /// Id of the packet that this status refers to, or 0 if there is none.
    #[prost(uint32, tag = "4")]
    pub packet_id: u32,
}

/// An MQTT message that an application relays between a radio and the MQTT server.
#[derive(Clone, PartialEq, Message)]
pub struct MqttProxyMessage {
    /// The MQTT topic, shorter than 60 bytes.
    #[prost(string, tag = "1")]
    pub topic: String,
    /// An encoded envelope of at most 435 bytes. Empty for text payloads, which are not decoded.
    #[prost(bytes = "bytes", tag = "2")]
    pub data: Bytes,
}

/// Encodes a message as a frame.
///
/// # Panics
/// Panics if the encoded message is larger than [`MAX_FRAME_BYTES`]. The caller must check the size
/// first.
pub fn encode_frame(message: &impl Message) -> Vec<u8> {
    let length = message.encoded_len();
    assert!(length <= MAX_FRAME_BYTES, "a message of {length} bytes exceeds the frame size limit");
    let mut frame = Vec::with_capacity(HEADER_BYTES + length);
    frame.extend(MAGIC);
    frame.extend(
        u16::try_from(length).expect("the length is at most MAX_FRAME_BYTES").to_be_bytes(),
    );
    message.encode(&mut frame).expect("a Vec grows as needed");
    frame
}

/// An incremental decoder that extracts frames from a byte stream.
#[derive(Default)]
pub struct FrameDecoder {
    input: Vec<u8>,
}

impl FrameDecoder {
    /// Buffers input. Call [`FrameDecoder::next_message`] until it returns `None`, so that less
    /// than one frame stays buffered.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    /// Returns the next message, skipping any bytes between frames.
    ///
    /// After an invalid frame, decoding resumes at the next magic bytes, which may be inside that
    /// frame.
    pub fn next_message<M: Message + Default>(&mut self) -> Option<M> {
        let mut input = take(&mut self.input);
        let mut offset = 0;
        let found = loop {
            offset += skip_to_magic(&input[offset..]);
            let rest = &input[offset..];
            let Some(header) = rest.first_chunk::<HEADER_BYTES>() else { break None };
            let length = usize::from(u16::from_be_bytes([header[2], header[3]]));
            if length <= MAX_FRAME_BYTES {
                let Some(body) = rest.get(HEADER_BYTES..HEADER_BYTES + length) else { break None };
                if let Ok(message) = M::decode(body) {
                    offset += HEADER_BYTES + length;
                    break Some(message);
                }
            }
            offset += MAGIC.len();
        };
        input.drain(..offset);
        self.input = input;
        found
    }
}

/// Returns the offset of the first complete or partial occurrence of the magic bytes, or the length
/// if there is none.
fn skip_to_magic(bytes: &[u8]) -> usize {
    let found = bytes.windows(MAGIC.len()).position(|window| window == MAGIC);
    let partial = usize::from(bytes.last() == Some(&MAGIC[0]));
    found.unwrap_or(bytes.len() - partial)
}

/// Fuzz target: checks that the messages do not depend on how the input is split, that less than
/// one frame stays buffered, and that the messages survive a round trip.
#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(input: &[u8]) {
    let Some((chunk_size, bytes)) = input.split_first() else { return };
    // A message that contains NaN is not equal to itself, so this returns the encoded messages.
    let decode = |bytes: &[u8], chunk_size: usize| {
        let (mut decoder, mut messages) = (FrameDecoder::default(), Vec::new());
        for chunk in bytes.chunks(chunk_size.max(1)) {
            decoder.feed(chunk);
            while let Some(message) = decoder.next_message::<FromRadio>() {
                messages.push(message.encode_to_vec());
            }
            assert!(decoder.input.len() < HEADER_BYTES + MAX_FRAME_BYTES);
        }
        messages
    };
    let messages = decode(bytes, bytes.len());
    assert_eq!(decode(bytes, usize::from(*chunk_size)), messages);
    // A message can grow, because a negative number is always encoded in 10 bytes.
    for encoded in messages.into_iter().filter(|encoded| encoded.len() <= MAX_FRAME_BYTES) {
        let message = FromRadio::decode(encoded.as_slice()).expect("an encoded message is valid");
        assert_eq!(decode(&encode_frame(&message), MAX_FRAME_BYTES), [encoded]);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Data, Payload};

    fn proxy_message(topic: &str, data: &[u8]) -> MqttProxyMessage {
        MqttProxyMessage { topic: topic.into(), data: Bytes::copy_from_slice(data) }
    }

    fn publish(data: &[u8]) -> FromRadio {
        FromRadio {
            id: 7,
            payload: Some(FromRadioPayload::MqttProxy(proxy_message("msh/2/e/A/!00000007", data))),
        }
    }

    fn decode_all(decoder: &mut FrameDecoder) -> Vec<FromRadio> {
        std::iter::from_fn(|| decoder.next_message()).collect()
    }

    #[test]
    fn encoding_matches_golden_bytes() {
        let hex = |payload| hex::encode(encode_frame(&ToRadio { payload: Some(payload) }));
        assert_eq!(hex(ToRadioPayload::WantConfig(CONFIG_ONLY_ID)), "94c3000418ac9e04");
        assert_eq!(hex(ToRadioPayload::Disconnect(true)), "94c300022001");
        assert_eq!(
            hex(ToRadioPayload::MqttProxy(proxy_message("t", b"ab"))),
            "94c3000932070a017412026162"
        );
        assert_eq!(hex(ToRadioPayload::Heartbeat(())), "94c300023a00");
        let payload = Some(Payload::Decoded(Data { port: 1, ..Data::default() }));
        let packet = Packet { to: 7, id: 8, payload, ..Packet::default() };
        assert_eq!(
            hex(ToRadioPayload::Packet(packet.clone())),
            "94c300100a0e1507000000220208013508000000"
        );
        let hex = |payload| hex::encode(encode_frame(&FromRadio { id: 1, payload: Some(payload) }));
        assert_eq!(hex(FromRadioPayload::MyInfo(MyNodeInfo { number: 5 })), "94c3000608011a020805");
        assert_eq!(hex(FromRadioPayload::ConfigComplete(5)), "94c3000408013805");
        assert_eq!(hex(FromRadioPayload::Rebooted(true)), "94c3000408014001");
        let mqtt = MqttModuleConfig {
            enabled: true,
            encryption_enabled: true,
            root: "r".into(),
            proxy_enabled: true,
        };
        let module = ModuleConfig { mqtt: Some(mqtt) };
        assert_eq!(
            hex(FromRadioPayload::ModuleConfig(module)),
            "94c3000f08014a0b0a09080128014201724801"
        );
        let settings =
            Some(ChannelSettings { key: Vec::new(), uplink_enabled: true, downlink_enabled: true });
        let slot = ChannelSlot { index: 1, settings, role: 2 };
        assert_eq!(
            hex(FromRadioPayload::Channel(slot)),
            "94c3000e0801520a080112042801300118 02".replace(' ', "")
        );
        assert_eq!(
            hex(FromRadioPayload::Packet(packet)),
            "94c300120801120e1507000000220208013508000000"
        );
        let queue = QueueStatus { free: 3, capacity: 16, ..QueueStatus::default() };
        assert_eq!(hex(FromRadioPayload::QueueStatus(queue)), "94c3000808015a0410031810");
        let rejection = QueueStatus { error: 39, packet_id: 9, ..queue };
        assert_eq!(
            hex(FromRadioPayload::QueueStatus(rejection)),
            "94c3000c08015a080827100318102009"
        );
        assert_eq!(
            hex(FromRadioPayload::MqttProxy(proxy_message("t", b"ab"))),
            "94c3000b080172070a017412026162"
        );
    }

    /// A real radio sent this entry, whose short name is not valid UTF-8. It broke the Python
    /// client: <https://github.com/meshtastic/python/issues/808>.
    #[test]
    fn known_node_with_truncated_name_is_decoded() {
        let message =
            b"\"o\x08\x94\x9d\xec\xcd\t\x12D\n\t!99bb0e94\x12\x05TTT01\x1a\x04T01\xe0\"\x06\
            \x80e\x99\xbb\x0e\x94(2B +\t\x0e\x8be\x817\xa1F\x97*v\xed\x89\xa0A\xdf4'\xc5\xabP\xb9TF\
            \xd0\xed9Q`e\x1c%\x00\x00\x82\xc1-\x9b\x046h2\x15\x08e\x15\x1f\x85\x9f@\x1d\x00\x00\x00\
            \x00%i\xb7\xa2?(\xac\xb6\tH\x02";
        let payload = FromRadio::decode(&message[..]).unwrap().payload;
        let Some(FromRadioPayload::KnownNode(node)) = payload else { panic!("{payload:?}") };
        assert_eq!((node.number, node.last_heard), (0x99bb_0e94, 0x6836_049b));
        assert_eq!((node.hops_away, node.snr), (Some(2), -16.25));
        assert_eq!(node.user.unwrap().short_name(), "T01");
    }

    #[test]
    fn frame_inside_node_info_with_invalid_id_is_not_decoded() {
        // The long name of node 7 is a `Rebooted` frame, and its id is not valid UTF-8.
        let frame = b"\x94\xc3\x00\x11\x22\x0f\x08\x07\x12\x0b\
            \x0a\x01\xff\x12\x06\x94\xc3\x00\x02\x40\x01";
        let mut decoder = FrameDecoder::default();
        decoder.feed(frame);
        let payloads: Vec<_> = decode_all(&mut decoder).into_iter().map(|it| it.payload).collect();
        assert!(matches!(payloads[..], [Some(FromRadioPayload::KnownNode(_))]), "{payloads:?}");
    }

    #[test]
    fn empty_frame_decodes_to_default_message() {
        let mut decoder = FrameDecoder::default();
        decoder.feed(&[0x94, 0xc3, 0, 0]);
        assert_eq!(decode_all(&mut decoder), [FromRadio::default()]);
    }

    #[test]
    fn largest_proxy_message_fits_in_frame() {
        let message = publish(&[0; 435]);
        assert!(message.encoded_len() <= MAX_FRAME_BYTES);
    }

    #[test]
    fn decoder_resyncs_after_lost_byte() {
        let (first, second) = (publish(b"one"), publish(b"other"));
        let mut corrupt = encode_frame(&first);
        corrupt.remove(20);
        let mut decoder = FrameDecoder::default();
        decoder.feed(&corrupt);
        // The first frame is one byte short, so the decoder waits. When more data arrives, the
        // decoder completes the frame with a byte of the next frame, finds it invalid and discards
        // it. Both later frames must still be decoded.
        assert_eq!(decode_all(&mut decoder), []);
        decoder.feed(&encode_frame(&second));
        decoder.feed(&encode_frame(&first));
        assert_eq!(decode_all(&mut decoder), [second, first]);
    }

    #[test]
    fn oversized_length_is_skipped() {
        let mut decoder = FrameDecoder::default();
        decoder.feed(&[0x94, 0xc3, 2, 1]);
        decoder.feed(&encode_frame(&publish(b"x")));
        assert_eq!(decode_all(&mut decoder), [publish(b"x")]);
    }

    proptest! {
        #[test]
        fn decoder_handles_any_chunking_and_log_noise(
            parts in prop::collection::vec(("[ -~\r\n]{0,40}", prop::collection::vec(any::<u8>(), 0..435)), 0..5),
            chunk_size in 1..600_usize,
        ) {
            let mut bytes = WAKE_UP.to_vec();
            for (log, data) in &parts {
                bytes.extend(log.as_bytes());
                bytes.extend(encode_frame(&publish(data)));
            }
            let (mut decoder, mut found) = (FrameDecoder::default(), Vec::new());
            for chunk in bytes.chunks(chunk_size) {
                decoder.feed(chunk);
                found.extend(decode_all(&mut decoder));
                prop_assert!(decoder.input.len() < HEADER_BYTES + MAX_FRAME_BYTES);
            }
            let sent: Vec<_> = parts.iter().map(|(_, data)| publish(data)).collect();
            prop_assert_eq!(found, sent);
        }

        #[test]
        fn arbitrary_input_keeps_buffer_bounded(bytes in prop::collection::vec(any::<u8>(), 0..2000)) {
            let mut decoder = FrameDecoder::default();
            decoder.feed(&bytes);
            decode_all(&mut decoder);
            prop_assert!(decoder.input.len() < HEADER_BYTES + MAX_FRAME_BYTES);
        }
    }
}
