//! Plaintext mode, in which the radio sends and receives texts under its own identity.
//!
//! The relay represents these texts as JSON, and the radio as mesh packets. The backlog stores
//! packets, because their size is bounded and the JSON form can be 6 times as long.

use std::{
    collections::VecDeque,
    time::{Duration, UNIX_EPOCH},
};

use heliograph_mesh_wire::{
    Data, MAX_HOPS, MAX_PAYLOAD_BYTES, NodeNum, Packet, Payload, packet_priority,
    plaintext::{INBOUND_TOPIC, InboundText, OutboundText, STATUS_TOPIC, TextStatus},
    stream::MqttProxyMessage,
};
use prost::Message as _;

use crate::backlog::MAX_DATA_BYTES;

/// Number of recently sent texts that the bridge remembers, so that it can match delivery reports
/// to them. This is enough because the radio sends at most one text every 2 seconds and reports a
/// failure within minutes.
const MAX_TRACKED_TEXTS: usize = 128;

/// The reason why a text from the relay cannot be sent by the radio.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OutboundError {
    #[error("dropped a text from the relay: invalid JSON or invalid recipient")]
    Malformed,
    #[error(
        "dropped a text from the relay: it exceeds the radio's limit of {MAX_PAYLOAD_BYTES} \
         bytes"
    )]
    TooLong,
}

/// Converts between the relay's JSON texts and mesh packets, and tracks recently sent texts.
#[derive(Default)]
pub(crate) struct PlaintextProxy {
    /// Packet id and recipient of each recently sent text, newest first.
    sent: VecDeque<(u32, NodeNum)>,
}

impl PlaintextProxy {
    /// Converts a JSON text from the relay into a packet for `radio` to send. Uses `fallback_id` if
    /// the JSON has no packet id.
    pub(crate) fn prepare_outbound(
        &mut self,
        json: &[u8],
        radio: NodeNum,
        fallback_id: u32,
    ) -> Result<Packet, OutboundError> {
        let outbound: OutboundText =
            serde_json::from_slice(json).map_err(|_| OutboundError::Malformed)?;
        let target = outbound.target_node_id;
        if !target.is_unicast() {
            return Err(OutboundError::Malformed);
        }
        if outbound.text.len() > MAX_PAYLOAD_BYTES {
            return Err(OutboundError::TooLong);
        }
        let id = outbound.packet_id.filter(|id| *id != 0).unwrap_or(fallback_id);
        self.sent.truncate(MAX_TRACKED_TEXTS - 1);
        self.sent.push_front((id, target));
        let hops = outbound.max_hops.min(MAX_HOPS);
        // Leave `bitfield` unset. The radio's own settings then decide whether gateways may upload
        // this text to an MQTT server.
        let data = Data::text(&outbound.text).with_reply(outbound.reply_to, outbound.is_reaction);
        let data = Data { bitfield: None, ..data };
        Ok(Packet {
            // The radio sends the packet under its own number regardless of `from`. Set the field
            // anyway, because the firmware addresses some error reports to the node in `from`.
            from: radio.0,
            to: target.0,
            id,
            hop_limit: hops,
            hop_start: hops,
            want_ack: outbound.want_ack,
            priority: packet_priority(&outbound.priority),
            payload: Some(Payload::Decoded(data)),
            ..Packet::default()
        })
    }

    /// Returns the recipient of the recently sent text with this packet id, if any.
    pub(crate) fn target(&self, id: u32) -> Option<NodeNum> {
        self.sent.iter().find(|(sent_id, _)| *sent_id == id).map(|(_, target)| *target)
    }

    /// Builds the status message that reports to the relay that the radio rejected text `id`.
    pub(crate) fn rejection_status(
        &self,
        id: u32,
        radio: NodeNum,
        error: i32,
    ) -> Option<MqttProxyMessage> {
        let data = encode_status(self.target(id)?, radio, (id, error))?;
        Some(MqttProxyMessage { topic: STATUS_TOPIC.into(), data: data.into() })
    }

    /// Converts a received text or delivery report into a message for the relay. Returns `None` for
    /// other packets. `received_at` is in Unix seconds.
    pub(crate) fn on_packet(&self, packet: &Packet, received_at: u32) -> Option<MqttProxyMessage> {
        let (data, sender) = (packet.decoded()?, packet.sender());
        let (topic, from) = match data.as_routing() {
            Some((id, error)) => {
                let target = match self.target(id) {
                    // Report a success only if the recipient sent the acknowledgment. The bridge's
                    // own radio also creates an acknowledgment when another radio rebroadcasts the
                    // packet, but a rebroadcast does not prove delivery.
                    Some(target) if error != 0 || target == sender => target,
                    // The packet id is unknown, so the text was sent before the bridge started.
                    // Forward the delivery report only if it comes from another radio.
                    None if sender != packet.recipient() => sender,
                    _ => return None,
                };
                (STATUS_TOPIC, target)
            }
            None => {
                // Packets that arrived over MQTT came from the relay, so do not send them back.
                let is_for_relay = !packet.via_mqtt && sender != packet.recipient();
                data.to_text_lossy().filter(|_| is_for_relay)?;
                (INBOUND_TOPIC, sender)
            }
        };
        let packet = Packet { from: from.0, rx_time: received_at, ..packet.clone() };
        let data = packet.encode_to_vec();
        let fits = data.len() <= MAX_DATA_BYTES;
        fits.then(|| MqttProxyMessage { topic: topic.into(), data: data.into() })
    }
}

/// Converts a message from [`PlaintextProxy::on_packet`] to the JSON that the relay expects.
/// Returns other messages unchanged.
///
/// The JSON names `radio` as the gateway, because the relay drops a text that names another gateway
/// than the login. The radio may have been replaced or renumbered since it received the packet.
pub(crate) fn transcode_to_json(message: MqttProxyMessage, radio: NodeNum) -> MqttProxyMessage {
    let convert = match message.topic.as_str() {
        INBOUND_TOPIC => inbound_json,
        STATUS_TOPIC => status_json,
        _ => return message,
    };
    let packet = Packet::decode(message.data.clone()).ok();
    let json = packet.and_then(|packet| convert(&Packet { to: radio.0, ..packet }));
    MqttProxyMessage { data: json.map_or(message.data, Into::into), ..message }
}

fn inbound_json(packet: &Packet) -> Option<Vec<u8>> {
    let received = UNIX_EPOCH + Duration::from_secs(packet.rx_time.into());
    // An RSSI of 0 dBm is unrealistically strong, so it means that the packet did not arrive over
    // the air.
    let is_over_air = packet.rx_rssi != 0;
    let data = packet.decoded()?;
    let inbound = InboundText {
        message_id: format!("{:08x}{:08x}", packet.from, packet.id),
        source_node_id: packet.sender(),
        gateway_node_id: Some(packet.recipient()),
        text: data.to_text_lossy()?,
        hop_count: packet.hops(),
        rssi: is_over_air.then_some(packet.rx_rssi),
        snr: is_over_air.then_some(packet.rx_snr),
        received_at: humantime::format_rfc3339_seconds(received).to_string(),
        packet_id: Some(packet.id),
        reply_to: data.reply_to(),
        is_reaction: data.is_reaction(),
    };
    serde_json::to_vec(&inbound).ok()
}

fn status_json(packet: &Packet) -> Option<Vec<u8>> {
    encode_status(packet.sender(), packet.recipient(), packet.decoded()?.as_routing()?)
}

fn encode_status(
    target: NodeNum,
    radio: NodeNum,
    (packet_id, error): (u32, i32),
) -> Option<Vec<u8>> {
    let status = TextStatus { target_node_id: target, gateway_node_id: radio, packet_id, error };
    serde_json::to_vec(&status).ok()
}

#[cfg(test)]
mod tests {
    use heliograph_mesh_wire::RoutingError;
    use serde_json::{Value, json};

    use super::*;

    const RADIO: NodeNum = NodeNum(0x658e_a130);
    const TARGET: NodeNum = NodeNum(0xa1b2_c3d4);
    /// 2026-12-21 09:25 UTC.
    const RECEIVED_AT: u32 = 1_797_845_100;

    fn prepare_outbound(texts: &mut PlaintextProxy, json: &Value) -> Result<Packet, OutboundError> {
        texts.prepare_outbound(json.to_string().as_bytes(), RADIO, 99)
    }

    fn hello_outbound() -> Value {
        json!({"target_node_id": TARGET, "text": "Alice [web]: hello", "packet_id": 5, "max_hops": 9,
            "want_ack": true})
    }

    fn packet(from: NodeNum, data: Data) -> Packet {
        let payload = Some(Payload::Decoded(data));
        Packet { from: from.0, to: RADIO.0, id: 0x1122_aa02, payload, ..Packet::default() }
    }

    /// Returns the topic and JSON that the relay would receive for `packet`.
    fn relay_message(texts: &PlaintextProxy, packet: &Packet) -> Option<(String, Value)> {
        let message = transcode_to_json(texts.on_packet(packet, RECEIVED_AT)?, RADIO);
        Some((message.topic, serde_json::from_slice(&message.data).unwrap()))
    }

    #[test]
    fn replies_and_reactions_pass_in_both_directions() {
        let mut texts = PlaintextProxy::default();
        let outbound =
            json!({"target_node_id": TARGET, "text": "👍", "reply_to": 7, "is_reaction": true});
        let data = prepare_outbound(&mut texts, &outbound).unwrap().decoded().unwrap().to_bytes();
        assert!(data.ends_with(b"\x3d\x07\0\0\0\x45\x01\0\0\0"), "{data:x?}");
        for (is_reaction, expected) in [(true, json!(true)), (false, Value::Null)] {
            let data = Data::text("👍").with_reply(Some(5), is_reaction);
            let (_, json) = relay_message(&texts, &packet(TARGET, data)).unwrap();
            assert_eq!((&json["reply_to"], &json["is_reaction"]), (&json!(5), &expected));
        }
    }

    #[test]
    fn outbound_text_becomes_packet_from_radio() {
        let mut texts = PlaintextProxy::default();
        let packet = prepare_outbound(&mut texts, &hello_outbound()).unwrap();
        let data = packet.decoded().unwrap();
        assert_eq!((data.as_text(), data.bitfield), (Some("Alice [web]: hello"), None));
        assert_eq!((packet.sender(), packet.recipient(), packet.id), (RADIO, TARGET, 5));
        assert_eq!((packet.hop_limit, packet.hop_start, packet.want_ack), (7, 7, true));
        let mut without_id = hello_outbound();
        without_id["packet_id"].take();
        assert_eq!(prepare_outbound(&mut texts, &without_id).unwrap().id, 99);
        assert_eq!([5, 99, 6].map(|id| texts.target(id)), [Some(TARGET), Some(TARGET), None]);
    }

    #[test]
    fn outbound_priority_becomes_packet_priority() {
        let priorities = ["low", "normal", "high", "urgent", "unknown"].map(|name| {
            let mut json = hello_outbound();
            json["priority"] = name.into();
            prepare_outbound(&mut PlaintextProxy::default(), &json).unwrap().priority
        });
        assert_eq!(priorities, [10, 70, 100, 110, 70]);
    }

    #[test]
    fn malformed_or_oversized_outbound_text_is_rejected() {
        let mut texts = PlaintextProxy::default();
        let mut prepare_with = |field: &str, value: Value| {
            let mut json = hello_outbound();
            json[field] = value;
            prepare_outbound(&mut texts, &json).map(|_| ())
        };
        assert_eq!(prepare_with("text", "é".repeat(117).into()), Err(OutboundError::TooLong));
        assert_eq!(prepare_with("text", "é".repeat(116).into()), Ok(()));
        assert_eq!(prepare_with("text", 5.into()), Err(OutboundError::Malformed));
        assert_eq!(
            prepare_with("target_node_id", "!ffffffff".into()),
            Err(OutboundError::Malformed)
        );
        assert_eq!(texts.prepare_outbound(b"hello", RADIO, 1), Err(OutboundError::Malformed));
    }

    #[test]
    fn routing_result_is_reported_as_status() {
        let mut texts = PlaintextProxy::default();
        prepare_outbound(&mut texts, &hello_outbound()).unwrap();
        let check_status = |from, id, error| {
            let message = relay_message(&texts, &packet(from, Data::routing(id, error)))?;
            let expected = json!({"target_node_id": TARGET, "gateway_node_id": RADIO, "packet_id": id,
                "error": i32::from(error)});
            assert_eq!(message, ("kosmo/mesh/status".into(), expected));
            Some(())
        };
        use RoutingError::{MaxRetransmit, None as Arrived};
        assert!(check_status(TARGET, 5, Arrived).is_some());
        assert!(check_status(TARGET, 5, RoutingError::UnknownKey).is_some());
        assert!(check_status(RADIO, 5, MaxRetransmit).is_some());
        assert!(
            check_status(RADIO, 5, Arrived).is_none(),
            "a rebroadcast must not count as delivery"
        );
        assert!(
            check_status(NodeNum(9), 5, Arrived).is_none(),
            "an acknowledgment from another node must not count as delivery"
        );
        // The bridge has no record of packet 6, which simulates a text that was sent before the
        // bridge started. For such a packet, the bridge must forward a delivery report from the
        // recipient and drop a report from its own radio.
        assert!(check_status(TARGET, 6, Arrived).is_some());
        assert!(check_status(RADIO, 6, MaxRetransmit).is_none());
    }

    /// The radio has already acknowledged the text, so its sender would never learn of a loss.
    #[test]
    fn text_with_invalid_utf8_is_still_reported() {
        let data = Data { payload: b"\xffhelp"[..].into(), ..Data::text("") };
        let (_, json) = relay_message(&PlaintextProxy::default(), &packet(TARGET, data)).unwrap();
        assert_eq!(json["text"], "?help");
    }

    #[test]
    fn text_that_a_former_radio_received_names_the_current_radio() {
        let received = Packet { to: 9, ..packet(TARGET, Data::text("help")) };
        let (_, json) = relay_message(&PlaintextProxy::default(), &received).unwrap();
        assert_eq!(json["gateway_node_id"], json!(RADIO));
    }

    #[test]
    fn text_addressed_to_radio_is_reported_as_inbound() {
        let texts = PlaintextProxy::default();
        let received = Packet {
            hop_limit: 2,
            hop_start: 3,
            rx_rssi: -90,
            rx_snr: 8.5,
            ..packet(TARGET, Data::text("hello"))
        };
        let mut expected = json!({
            "message_id": "a1b2c3d41122aa02", "source_node_id": TARGET, "gateway_node_id": RADIO,
            "text": "hello", "hop_count": 1, "rssi": -90, "snr": 8.5, "received_at": "2026-12-21T09:25:00Z",
            "packet_id": 0x1122_aa02,
        });
        assert_eq!(
            relay_message(&texts, &received),
            Some(("kosmo/mesh/inbound".into(), expected.clone()))
        );
        let fields = expected.as_object_mut().unwrap();
        fields.retain(|name, _| !["hop_count", "rssi", "snr"].contains(&name.as_str()));
        let without_signal = packet(TARGET, Data::text("hello"));
        assert_eq!(relay_message(&texts, &without_signal).unwrap().1, expected);

        let from_web = Packet { via_mqtt: true, ..received.clone() };
        let own = Packet { from: RADIO.0, ..received.clone() };
        let encrypted = Packet { payload: Some(Payload::Encrypted("hello".into())), ..received };
        let other = packet(TARGET, Data::position(&Default::default()));
        for packet in [from_web, own, encrypted, other] {
            assert_eq!(texts.on_packet(&packet, RECEIVED_AT), None);
        }
    }

    #[test]
    fn longest_text_fits_in_backlog_slot() {
        // Set every packet field that a radio can report, so that the encoded packet is as large as
        // possible.
        let largest = Packet {
            channel: u32::MAX,
            rx_snr: 1.0,
            hop_limit: 7,
            hop_start: 7,
            want_ack: true,
            priority: 127,
            rx_rssi: -120,
            public_key: vec![7; 32].into(),
            pki_encrypted: true,
            next_hop: 255,
            relay_node: 255,
            transport: 1,
            ..packet(TARGET, Data { reply_id: 5, ..Data::text(&"\u{1}".repeat(MAX_PAYLOAD_BYTES)) })
        };
        let texts = PlaintextProxy::default();
        let (_, inbound) = relay_message(&texts, &largest).unwrap();
        assert_eq!(inbound["text"].as_str().unwrap().len(), MAX_PAYLOAD_BYTES);
        let oversized = packet(TARGET, Data::text(&"a".repeat(450)));
        assert_eq!(texts.on_packet(&oversized, RECEIVED_AT), None);
    }
}
