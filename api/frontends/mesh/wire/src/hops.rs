//! Changes the hop limit in an encoded envelope. All other bytes are preserved, including unknown
//! fields.

use bytes::{Buf, Bytes};
use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};

use crate::{MAX_ENVELOPE_BYTES, MAX_HOPS, MalformedPacket};

/// Protobuf field number of the `packet` field in an `Envelope`. `HOP_LIMIT_TAG` and
/// `HOP_START_TAG` are field numbers inside that packet.
const PACKET_TAG: u32 = 1;
const HOP_LIMIT_TAG: u32 = 9;
const HOP_START_TAG: u32 = 15;

/// Returns the envelope with its hop limit and hop start set to `hops`, capped at [`MAX_HOPS`].
///
/// # Errors
/// Returns [`MalformedPacket`] if the envelope is invalid or too large. An envelope with several
/// packets is also rejected, because nodes could interpret it differently.
pub fn with_hops(envelope: &[u8], hops: u32) -> Result<Bytes, MalformedPacket> {
    if envelope.len() > MAX_ENVELOPE_BYTES {
        return Err(MalformedPacket);
    }
    let hops = hops.min(MAX_HOPS);
    let mut patched = Vec::with_capacity(envelope.len() + 4);
    let mut packets = 0;
    for_each_field(envelope, |tag, wire_type, field, value| {
        if (tag, wire_type) != (PACKET_TAG, WireType::LengthDelimited) {
            patched.extend_from_slice(field);
            return Ok(());
        }
        packets += 1;
        let packet = packet_with_hops(value, hops)?;
        encode_key(PACKET_TAG, WireType::LengthDelimited, &mut patched);
        encode_varint(packet.len() as u64, &mut patched);
        patched.extend_from_slice(&packet);
        Ok(())
    })?;
    (packets == 1).then(|| patched.into()).ok_or(MalformedPacket)
}

fn packet_with_hops(packet: &[u8], hops: u32) -> Result<Vec<u8>, MalformedPacket> {
    let mut patched = Vec::with_capacity(packet.len() + 4);
    let mut missing = vec![HOP_LIMIT_TAG, HOP_START_TAG];
    for_each_field(packet, |tag, _, field, _| {
        match tag {
            HOP_LIMIT_TAG | HOP_START_TAG => {
                // Replace the first occurrence of each hop field and drop any repeats. A protobuf
                // decoder uses the last value, so a repeat would override the new value.
                if missing.contains(&tag) {
                    missing.retain(|other| *other != tag);
                    write_hops(tag, hops, &mut patched);
                }
            }
            _ => patched.extend_from_slice(field),
        }
        Ok(())
    })?;
    for tag in missing {
        write_hops(tag, hops, &mut patched);
    }
    Ok(patched)
}

fn write_hops(tag: u32, hops: u32, out: &mut Vec<u8>) {
    encode_key(tag, WireType::Varint, out);
    encode_varint(hops.into(), out);
}

/// Calls `f` for each protobuf field with its number, wire type, full encoding and value bytes.
fn for_each_field(
    mut rest: &[u8],
    mut f: impl FnMut(u32, WireType, &[u8], &[u8]) -> Result<(), MalformedPacket>,
) -> Result<(), MalformedPacket> {
    while !rest.is_empty() {
        let start = rest;
        let (tag, wire_type) = decode_key(&mut rest)?;
        let length = match wire_type {
            WireType::Varint => {
                let value = rest;
                decode_varint(&mut rest)?;
                let length = value.len() - rest.len();
                rest = value;
                length
            }
            WireType::ThirtyTwoBit => 4,
            WireType::SixtyFourBit => 8,
            WireType::LengthDelimited => {
                usize::try_from(decode_varint(&mut rest)?).map_err(|_| MalformedPacket)?
            }
            // Meshtastic messages do not use protobuf groups.
            WireType::StartGroup | WireType::EndGroup => return Err(MalformedPacket),
        };
        let value = rest.get(..length).ok_or(MalformedPacket)?;
        rest.advance(length);
        f(tag, wire_type, &start[..start.len() - rest.len()], value)?;
    }
    Ok(())
}
