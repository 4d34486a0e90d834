//! Checks a client's packet for the violations of the MQTT standards that the codec library
//! accepts. `docs/reference/mqtt.md` lists the departures from both standards.

use rmqtt_codec::v5::DisconnectReasonCode::{self as Violation, MalformedPacket, ProtocolError};

use super::topics::has_wildcard_outside_channel;

const CONNECT: u8 = 1;
const PUBLISH: u8 = 3;
const PUBACK: u8 = 4;
const SUBSCRIBE: u8 = 8;
const UNSUBSCRIBE: u8 = 10;
const PINGREQ: u8 = 12;
const DISCONNECT: u8 = 14;

/// Bits of the flags in a CONNECT packet.
const WILL: u8 = 0x04;
const WILL_QOS_AND_RETAIN: u8 = 0x38;
const PASSWORD: u8 = 0x40;
const USER_NAME: u8 = 0x80;
/// Bits of the first byte of a PUBLISH packet.
const QOS: u8 = 0x06;
const DUP: u8 = 0x08;
/// Bit of the options of an MQTT 5 subscription.
const NO_LOCAL: u8 = 0x04;

/// Ids of the MQTT 5 properties that have special rules.
const RESPONSE_TOPIC: u8 = 0x08;
const SUBSCRIPTION_ID: u8 = 0x0b;
const AUTH_METHOD: u8 = 0x15;
const AUTH_DATA: u8 = 0x16;

/// Checks the first packet in `input`. Returns `false` if more input is needed. As in MQTT 5, a
/// malformed packet cannot be parsed, and a protocol error is content that is not allowed.
///
/// A packet that is longer than `max_bytes` is not checked or awaited, because the codec library
/// rejects it.
pub(super) fn check_packet(input: &[u8], is_v5: bool, max_bytes: usize) -> Result<bool, Violation> {
    let Some((&header, rest)) = input.split_first() else { return Ok(false) };
    if rest.len() < 4 && rest.iter().all(|byte| byte & 0x80 != 0) {
        return Ok(false);
    }
    let mut reader = Reader { bytes: rest, is_v5 };
    let length = reader.variable_integer()?;
    let Some(bytes) = reader.bytes.get(..length) else { return Ok(length > max_bytes) };
    if length <= max_bytes {
        check_body(header, &mut Reader { bytes, is_v5 })?;
    }
    Ok(true)
}

fn check_body(header: u8, body: &mut Reader<'_>) -> Result<(), Violation> {
    match header >> 4 {
        CONNECT => check_connect(body)?,
        PUBLISH => return check_publish(header, body),
        kind @ (SUBSCRIBE | UNSUBSCRIBE) => {
            body.take(2)?;
            body.properties()?;
            while !body.bytes.is_empty() {
                let filter = body.string()?;
                if kind == SUBSCRIBE {
                    let options = body.byte()?;
                    let reserved = if body.is_v5 { 0xc0 } else { 0xfc };
                    reject_if(options & reserved != 0, MalformedPacket)?;
                    let is_shared = filter.starts_with("$share/");
                    reject_if(is_shared && options & NO_LOCAL != 0, ProtocolError)?;
                }
            }
        }
        kind @ (PUBACK | DISCONNECT) => {
            body.take(if kind == PUBACK { 2 } else { 0 })?;
            // In MQTT 5, a reason code may follow, and then properties.
            if body.is_v5 && body.byte().is_ok() && !body.bytes.is_empty() {
                body.properties()?;
            }
        }
        PINGREQ => {}
        // The codec rejects all other packets.
        _ => return Ok(()),
    }
    reject_if(!body.bytes.is_empty(), MalformedPacket)
}

fn check_connect(body: &mut Reader<'_>) -> Result<(), Violation> {
    let (_protocol, _level) = (body.string()?, body.byte()?);
    let (flags, _keep_alive) = (body.byte()?, body.take(2)?);
    let has = |bits: u8| flags & bits != 0;
    reject_if(!has(WILL) && has(WILL_QOS_AND_RETAIN), MalformedPacket)?;
    reject_if(!body.is_v5 && has(PASSWORD) && !has(USER_NAME), MalformedPacket)?;
    let properties = body.properties()?;
    let lacks_method = properties.contains(&AUTH_DATA) && !properties.contains(&AUTH_METHOD);
    reject_if(lacks_method, ProtocolError)?;
    let _client_id = body.string()?;
    if has(WILL) {
        body.properties()?;
        body.topic_name()?;
        body.binary()?;
    }
    if has(USER_NAME) {
        body.string()?;
    }
    if has(PASSWORD) {
        body.binary()?;
    }
    Ok(())
}

fn check_publish(header: u8, body: &mut Reader<'_>) -> Result<(), Violation> {
    let has_packet_id = header & QOS != 0;
    reject_if(!has_packet_id && header & DUP != 0, MalformedPacket)?;
    reject_if(has_wildcard_outside_channel(body.string()?), ProtocolError)?;
    body.take(if has_packet_id { 2 } else { 0 })?;
    reject_if(body.properties()?.contains(&SUBSCRIPTION_ID), ProtocolError)
}

fn reject_if(is_violated: bool, violation: Violation) -> Result<(), Violation> {
    if is_violated { Err(violation) } else { Ok(()) }
}

/// The unread part of a packet.
struct Reader<'a> {
    bytes: &'a [u8],
    is_v5: bool,
}

impl<'a> Reader<'a> {
    fn take(&mut self, length: usize) -> Result<&'a [u8], Violation> {
        self.bytes.split_off(..length).ok_or(MalformedPacket)
    }

    fn byte(&mut self) -> Result<u8, Violation> {
        Ok(self.take(1)?[0])
    }

    /// Reads an integer of 1 to 4 bytes. Only MQTT 5 requires the shortest encoding.
    fn variable_integer(&mut self) -> Result<usize, Violation> {
        let mut value = 0;
        for index in 0..4 {
            let byte = self.byte()?;
            value |= usize::from(byte & 0x7f) << (7 * index);
            if byte & 0x80 == 0 {
                reject_if(self.is_v5 && index > 0 && byte == 0, MalformedPacket)?;
                return Ok(value);
            }
        }
        Err(MalformedPacket)
    }

    fn binary(&mut self) -> Result<&'a [u8], Violation> {
        let length = u16::from_be_bytes([self.byte()?, self.byte()?]);
        self.take(length.into())
    }

    fn string(&mut self) -> Result<&'a str, Violation> {
        let text = str::from_utf8(self.binary()?).ok();
        text.filter(|text| !text.contains('\0')).ok_or(MalformedPacket)
    }

    fn topic_name(&mut self) -> Result<(), Violation> {
        let topic = self.string()?;
        reject_if(topic.is_empty() || topic.contains(['+', '#']), ProtocolError)
    }

    /// Reads the properties of an MQTT 5 packet and returns their ids. The codec library checks
    /// which properties a packet may have.
    fn properties(&mut self) -> Result<Vec<u8>, Violation> {
        let length = if self.is_v5 { self.variable_integer()? } else { 0 };
        let mut properties = Self { bytes: self.take(length)?, is_v5: self.is_v5 };
        let mut ids = Vec::new();
        while let Ok(id) = properties.byte() {
            // The data types are from section 2.2.2.2 of MQTT 5.
            match id {
                0x01 | 0x17 | 0x19 => _ = properties.take(1)?,
                0x21..=0x23 => _ = properties.take(2)?,
                0x02 | 0x11 | 0x18 | 0x27 => _ = properties.take(4)?,
                0x09 | AUTH_DATA => _ = properties.binary()?,
                0x03 | 0x1c | 0x1f | AUTH_METHOD => _ = properties.string()?,
                0x26 => _ = (properties.string()?, properties.string()?),
                SUBSCRIPTION_ID => _ = properties.variable_integer()?,
                RESPONSE_TOPIC => properties.topic_name()?,
                _ => return Err(MalformedPacket),
            }
            ids.push(id);
        }
        Ok(ids)
    }
}
