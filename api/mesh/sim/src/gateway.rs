//! What a radio on the Internet takes from there and gives there, by the rules of its firmware. It drops in silence.

use bytes::Bytes;
use heliograph_mesh_wire::{Channel, Envelope, MAX_HOPS, NodeNum, PKI_CHANNEL, Packet, Payload};

use crate::node::SimNode;

/// What a packet says of how it came: by radio.
const TRANSPORT_LORA: i32 = 1;

/// A packet from the Internet, if the radio has anything to do with it.
pub(crate) fn downlink(envelope: &Bytes, gateway: &SimNode, channel: &Channel) -> Option<Packet> {
    let envelope = Envelope::parse(envelope).ok()?;
    let packet = envelope.packet?;
    let is_pki = envelope.channel_id == PKI_CHANNEL;
    let is_known_channel = is_pki || envelope.channel_id == channel.name();
    // Its own come back to it.
    let is_own =
        envelope.gateway_id.parse() == Ok(gateway.number) || packet.from == gateway.number.0;
    let is_valid = packet.hop_limit <= MAX_HOPS
        && packet.hop_start <= MAX_HOPS
        && packet.from != NodeNum::BROADCAST.0;
    if !is_known_channel || is_own || !is_valid {
        return None;
    }
    // What is in clear is taken by radios alone that send in clear themselves.
    let payload = packet.encrypted()?;
    let is_accepted = match is_pki {
        true => {
            let [from, to] = [packet.sender(), packet.recipient()];
            to == gateway.number || gateway.has_key_for(from) && gateway.has_key_for(to)
        }
        false => channel.decrypt(payload, packet.sender(), packet.id).is_ok(),
    };
    is_accepted.then_some(Packet { via_mqtt: true, ..packet })
}

/// A packet as it is to whoever heard it in the air.
pub(crate) fn with_rx_metadata(packet: Packet) -> Packet {
    let relay_node = packet.from & 0xff;
    Packet { rx_rssi: -71, rx_snr: 6.25, transport: TRANSPORT_LORA, relay_node, ..packet }
}

/// The channel and the envelope under which a radio publishes what it sent or heard.
pub(crate) fn uplink(
    packet: &Packet,
    gateway: NodeNum,
    channel: &Channel,
) -> Option<(String, Bytes)> {
    // What was on the Internet has no business there again.
    if packet.via_mqtt {
        return None;
    }
    let payload = packet.encrypted()?;
    let is_pki = packet.channel == 0 && packet.recipient() != NodeNum::BROADCAST;
    let name = if is_pki {
        PKI_CHANNEL
    } else {
        channel.decrypt(payload, packet.sender(), packet.id).ok()?;
        channel.name()
    };
    let [channel_id, gateway_id] = [name.to_owned(), gateway.to_string()];
    let envelope = Envelope { packet: Some(packet.clone()), channel_id, gateway_id };
    Some((name.to_owned(), envelope.to_bytes()))
}

/// The packet as the radio sends it on, if it goes any further.
pub(crate) fn rebroadcast(packet: Packet) -> Option<Packet> {
    let hop_limit = packet.hop_limit.checked_sub(1)?;
    matches!(packet.payload, Some(Payload::Encrypted(_))).then_some(Packet { hop_limit, ..packet })
}
