//! What goes over a radio's cable, or over TCP port 4403: frames with a message each, between whatever else the radio
//! prints there.
//!
//! A frame is `94 c3`, the length in two bytes, the higher one first, and the message. It has no checksum: a reader that
//! lost its place looks for the next mark.

use std::mem::take;

use bytes::Bytes;
use prost::{Message, Oneof};

use crate::Packet;

/// How a frame begins.
const MAGIC: [u8; 2] = [0x94, 0xc3];
/// The mark and the length.
const HEADER_BYTES: usize = 4;
/// The largest message in a frame: what radios have room for.
pub const MAX_FRAME_BYTES: usize = 512;
/// Bytes that wake a radio which sleeps; they begin no frame.
pub const WAKE_UP: [u8; 32] = [0xc3; 32];
/// By which an application asks for the settings alone, without all nodes that the radio has heard.
pub const CONFIG_ONLY_ID: u32 = 69_420;

/// What an application tells a radio.
#[derive(Clone, PartialEq, Message)]
pub struct ToRadio {
    /// One of these; none is what nobody here says.
    #[prost(oneof = "ToRadioPayload", tags = "1, 3, 4, 6, 7")]
    pub payload: Option<ToRadioPayload>,
}

/// See [`ToRadio`].
#[derive(Clone, PartialEq, Oneof)]
pub enum ToRadioPayload {
    /// Send this, in clear here, in your own name: `from` says nothing.
    #[prost(message, tag = "1")]
    Packet(Packet),
    /// Send all that there is to know, and this number after it.
    #[prost(uint32, tag = "3")]
    WantConfig(u32),
    /// The application goes.
    #[prost(bool, tag = "4")]
    Disconnect(bool),
    /// This came from the MQTT server.
    #[prost(message, tag = "6")]
    MqttProxy(MqttProxyMessage),
    /// The application is still there.
    #[prost(message, tag = "7")]
    Heartbeat(()),
}

/// What a radio tells an application.
#[derive(Clone, PartialEq, Message)]
pub struct FromRadio {
    /// Counts what it tells.
    #[prost(uint32, tag = "1")]
    pub id: u32,
    /// One of these; none is what nobody here needs.
    #[prost(oneof = "FromRadioPayload", tags = "2, 3, 7, 8, 9, 10, 11, 14")]
    pub payload: Option<FromRadioPayload>,
}

/// See [`FromRadio`].
#[derive(Clone, PartialEq, Oneof)]
pub enum FromRadioPayload {
    /// It heard this, or has something to say of one of its own packets. In clear where it could open it.
    #[prost(message, tag = "2")]
    Packet(Packet),
    /// Who it is.
    #[prost(message, tag = "3")]
    MyInfo(MyNodeInfo),
    /// That was all; the number is that of [`ToRadioPayload::WantConfig`].
    #[prost(uint32, tag = "7")]
    ConfigComplete(u32),
    /// It was switched on just now, and knows nothing of who listens.
    #[prost(bool, tag = "8")]
    Rebooted(bool),
    /// How one of its modules is set.
    #[prost(message, tag = "9")]
    ModuleConfig(ModuleConfig),
    /// One of its eight channels.
    #[prost(message, tag = "10")]
    Channel(ChannelSlot),
    /// What room it has for packets; also its answer to a heartbeat and to each [`ToRadioPayload::Packet`].
    #[prost(message, tag = "11")]
    QueueStatus(QueueStatus),
    /// This is for the MQTT server.
    #[prost(message, tag = "14")]
    MqttProxy(MqttProxyMessage),
}

/// Who a radio is.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct MyNodeInfo {
    /// Its number.
    #[prost(uint32, tag = "1")]
    pub number: u32,
}

/// How a module is set. Of other modules than MQTT nothing is read.
#[derive(Clone, PartialEq, Message)]
pub struct ModuleConfig {
    /// The settings of MQTT.
    #[prost(message, optional, tag = "1")]
    pub mqtt: Option<MqttModuleConfig>,
}

/// How a radio uses MQTT. Its login is not read.
#[derive(Clone, PartialEq, Message)]
pub struct MqttModuleConfig {
    /// Whether it does at all.
    #[prost(bool, tag = "1")]
    pub enabled: bool,
    /// Whether packets go there encrypted, as they came.
    #[prost(bool, tag = "5")]
    pub encryption_enabled: bool,
    /// What stands before its topics; empty where nobody set it.
    #[prost(string, tag = "8")]
    pub root: String,
    /// Whether an application speaks with the server for it.
    #[prost(bool, tag = "9")]
    pub proxy_enabled: bool,
}

/// One of a radio's channels. Its key is not read.
#[derive(Clone, PartialEq, Message)]
pub struct ChannelSlot {
    /// Which one.
    #[prost(int32, tag = "1")]
    pub index: i32,
    /// How it is set.
    #[prost(message, optional, tag = "2")]
    pub settings: Option<ChannelSettings>,
    /// 0 where it is off, 1 for the first, 2 for others.
    #[prost(int32, tag = "3")]
    pub role: i32,
}

/// See [`ChannelSlot`].
#[derive(Clone, Copy, PartialEq, Message)]
pub struct ChannelSettings {
    /// Whether what is heard on it goes to the MQTT server.
    #[prost(bool, tag = "5")]
    pub uplink_enabled: bool,
    /// Whether what comes from there is sent on it.
    #[prost(bool, tag = "6")]
    pub downlink_enabled: bool,
}

/// A radio's queue of packets to send.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct QueueStatus {
    /// 0 where it took the packet, or a [`RoutingError`](crate::RoutingError).
    #[prost(int32, tag = "1")]
    pub error: i32,
    /// How many more it takes.
    #[prost(uint32, tag = "2")]
    pub free: u32,
    /// How many it takes when it is empty.
    #[prost(uint32, tag = "3")]
    pub capacity: u32,
    /// The id of the packet that this answers; 0 where it answers none.
    #[prost(uint32, tag = "4")]
    pub packet_id: u32,
}

/// Something on its way to or from an MQTT server, of which the radio has no connection of its own.
#[derive(Clone, PartialEq, Message)]
pub struct MqttProxyMessage {
    /// Where it is published; below 60 bytes.
    #[prost(string, tag = "1")]
    pub topic: String,
    /// What: an envelope, 435 bytes at most. Empty where it is a text, which nobody here needs.
    #[prost(bytes = "bytes", tag = "2")]
    pub data: Bytes,
}

/// The frame of a message.
///
/// # Panics
/// Where the message is larger than [`MAX_FRAME_BYTES`]: whoever writes one has looked.
pub fn encode_frame(message: &impl Message) -> Vec<u8> {
    let length = message.encoded_len();
    assert!(length <= MAX_FRAME_BYTES, "a message of {length} bytes fits in no frame");
    let mut frame = Vec::with_capacity(HEADER_BYTES + length);
    frame.extend(MAGIC);
    frame.extend(u16::try_from(length).expect("it is small").to_be_bytes());
    message.encode(&mut frame).expect("a vector has room");
    frame
}

/// Finds frames in what comes from a cable.
#[derive(Default)]
pub struct FrameDecoder {
    input: Vec<u8>,
}

impl FrameDecoder {
    /// Takes what came. [`FrameDecoder::next_message`] should follow until there is no more: then less than a frame stays here.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    /// The next message; what is between messages is left out. What looks like a frame and holds none is left out up to
    /// the next mark, which may stand within it.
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

/// How many bytes stand before what may be a mark.
fn skip_to_magic(bytes: &[u8]) -> usize {
    let found = bytes.windows(MAGIC.len()).position(|window| window == MAGIC);
    let partial = usize::from(bytes.last() == Some(&MAGIC[0]));
    found.unwrap_or(bytes.len() - partial)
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
        let settings = Some(ChannelSettings { uplink_enabled: true, downlink_enabled: true });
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
        // It waits for the byte that is missing, takes one of the next frame for it, and sees that this is nothing.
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
