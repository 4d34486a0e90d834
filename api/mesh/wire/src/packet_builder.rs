//! How packets are made that a gateway takes from MQTT and sends.

use bytes::Bytes;

use crate::{
    Channel, DEFAULT_HOPS, Data, Envelope, MAX_HOPS, NodeNum, PKI_CHANNEL, Packet, Payload,
};

/// A packet on its way out, without what it carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PacketBuilder {
    /// Who writes it.
    pub from: NodeNum,
    /// For whom: a node or everybody.
    pub to: NodeNum,
    /// Its id, never given twice to one writer; a repeat carries the same id and the same bytes.
    pub id: u32,
    /// How far it may go, [`MAX_HOPS`] at most.
    pub hops: u32,
    /// Whether an acknowledgement is wanted.
    pub want_ack: bool,
}

impl PacketBuilder {
    /// A packet that goes as far as most do, and wants no acknowledgement.
    pub fn new(from: NodeNum, to: NodeNum, id: u32) -> Self {
        Self { from, to, id, hops: DEFAULT_HOPS, want_ack: false }
    }

    /// In an envelope of `gateway`, with bytes that were sealed for the recipient. A gateway drops envelopes under its
    /// own id: the cloud has one that no gateway has, usually the writer's.
    pub fn pki_envelope(&self, payload: Bytes, gateway: NodeNum) -> Envelope {
        let packet = Packet { pki_encrypted: true, ..self.packet(payload) };
        envelope(packet, PKI_CHANNEL, gateway)
    }

    /// In an envelope of `gateway`, for all who know the channel.
    pub fn channel_envelope(&self, channel: &Channel, data: &Data, gateway: NodeNum) -> Envelope {
        let payload = channel.encrypt(data, self.from, self.id);
        let packet = Packet { channel: channel.hash().into(), ..self.packet(payload.into()) };
        envelope(packet, channel.name(), gateway)
    }

    fn packet(&self, payload: Bytes) -> Packet {
        let hops = self.hops.min(MAX_HOPS);
        Packet {
            from: self.from.0,
            to: self.to.0,
            payload: Some(Payload::Encrypted(payload)),
            id: self.id,
            // Both: else nobody can tell how far it went, and some nodes drop it.
            hop_limit: hops,
            hop_start: hops,
            want_ack: self.want_ack,
            ..Packet::default()
        }
    }
}

fn envelope(packet: Packet, channel: &str, gateway: NodeNum) -> Envelope {
    let [channel_id, gateway_id] = [channel.to_owned(), gateway.to_string()];
    Envelope { packet: Some(packet), channel_id, gateway_id }
}
