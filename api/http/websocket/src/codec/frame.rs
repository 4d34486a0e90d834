//! Parsing and encoding of WebSocket frame headers (RFC 6455 section 5.2).

use super::ProtocolError;

/// Maximum header size: 2 fixed bytes, 8 bytes of extended length and a 4-byte mask.
pub const MAX_HEADER_BYTES: usize = 14;
/// Maximum payload size of a control frame (RFC 6455 section 5.5).
pub const MAX_CONTROL_PAYLOAD_BYTES: usize = 125;

/// The type of a WebSocket frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opcode {
    /// 0x0: continues a fragmented message.
    Continuation = 0x0,
    /// 0x1: a UTF-8 text message.
    Text = 0x1,
    /// 0x2: a binary message.
    Binary = 0x2,
    /// 0x8: starts or completes the closing handshake.
    Close = 0x8,
    /// 0x9: requests a Pong.
    Ping = 0x9,
    /// 0xA: responds to a Ping.
    Pong = 0xA,
}

impl Opcode {
    fn from_bits(bits: u8) -> Result<Self, ProtocolError> {
        match bits {
            0x0 => Ok(Self::Continuation),
            0x1 => Ok(Self::Text),
            0x2 => Ok(Self::Binary),
            0x8 => Ok(Self::Close),
            0x9 => Ok(Self::Ping),
            0xA => Ok(Self::Pong),
            _ => Err(ProtocolError::UnknownOpcode),
        }
    }

    /// Returns `true` for control frames, which are never fragmented and may appear between
    /// fragments.
    pub fn is_control(self) -> bool {
        matches!(self, Self::Close | Self::Ping | Self::Pong)
    }
}

/// Whether a frame is the last one of its message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fin {
    /// The message ends with this frame.
    Final,
    /// Another frame of the message follows.
    More,
}

/// A decoded frame header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHeader {
    /// Whether this frame is the last one of its message.
    pub fin: Fin,
    /// The type of the frame.
    pub opcode: Opcode,
    /// The masking key, if the frame is masked.
    pub mask: Option<[u8; 4]>,
    /// Length of the payload that follows the header, in bytes.
    pub payload_bytes: u64,
}

impl FrameHeader {
    /// Parses a header from the start of `bytes`. Returns the header and its length, or `None` if
    /// more bytes are needed.
    ///
    /// # Errors
    /// Returns a [`ProtocolError`] for reserved bits, unknown opcodes, non-minimal lengths, and
    /// fragmented or oversized control frames.
    pub fn parse(bytes: &[u8]) -> Result<Option<(Self, usize)>, ProtocolError> {
        let [first, rest @ ..] = bytes else { return Ok(None) };
        if first & 0x70 != 0 {
            return Err(ProtocolError::ReservedBits);
        }
        let opcode = Opcode::from_bits(first & 0x0F)?;
        let fin = if first & 0x80 == 0 { Fin::More } else { Fin::Final };
        let [second, rest @ ..] = rest else { return Ok(None) };
        let short_len = second & 0x7F;
        if opcode.is_control() {
            if fin == Fin::More {
                return Err(ProtocolError::FragmentedControl);
            }
            if usize::from(short_len) > MAX_CONTROL_PAYLOAD_BYTES {
                return Err(ProtocolError::ControlTooLong);
            }
        }
        let (payload_bytes, rest) = match short_len {
            126 => {
                let Some((length, rest)) = rest.split_first_chunk::<2>() else { return Ok(None) };
                let length = u64::from(u16::from_be_bytes(*length));
                if length < 126 {
                    return Err(ProtocolError::NonMinimalLength);
                }
                (length, rest)
            }
            127 => {
                let Some((length, rest)) = rest.split_first_chunk::<8>() else { return Ok(None) };
                let length = u64::from_be_bytes(*length);
                if length <= u64::from(u16::MAX) || length >> 63 != 0 {
                    return Err(ProtocolError::NonMinimalLength);
                }
                (length, rest)
            }
            short_len => (u64::from(short_len), rest),
        };
        let (mask, rest) = if second & 0x80 == 0 {
            (None, rest)
        } else {
            let Some((mask, rest)) = rest.split_first_chunk::<4>() else { return Ok(None) };
            (Some(*mask), rest)
        };
        let header = Self { fin, opcode, mask, payload_bytes };
        Ok(Some((header, bytes.len() - rest.len())))
    }

    /// Appends the header to `out`.
    pub fn write(&self, out: &mut Vec<u8>) {
        let fin = if self.fin == Fin::Final { 0x80 } else { 0 };
        out.push(fin | self.opcode as u8);
        let masked = if self.mask.is_some() { 0x80 } else { 0 };
        match self.payload_bytes {
            length @ 0..=125 => out.push(masked | length as u8),
            length @ 126..=0xFFFF => {
                out.push(masked | 126);
                out.extend_from_slice(&(length as u16).to_be_bytes());
            }
            length => {
                out.push(masked | 127);
                out.extend_from_slice(&length.to_be_bytes());
            }
        }
        if let Some(mask) = self.mask {
            out.extend_from_slice(&mask);
        }
    }
}

/// Masks or unmasks `payload`, which starts at `offset` within the frame's payload.
pub fn apply_mask(payload: &mut [u8], mask: [u8; 4], offset: u64) {
    let mut key = mask;
    key.rotate_left((offset % 4) as usize);
    let wide_key =
        u64::from_ne_bytes([key[0], key[1], key[2], key[3], key[0], key[1], key[2], key[3]]);
    let (words, rest) = payload.as_chunks_mut();
    for word in words {
        *word = (u64::from_ne_bytes(*word) ^ wide_key).to_ne_bytes();
    }
    for (byte, key) in rest.iter_mut().zip(key.iter().cycle()) {
        *byte ^= key;
    }
}

/// Appends a complete unmasked frame, as sent by a server.
pub fn write_frame(out: &mut Vec<u8>, opcode: Opcode, payload: &[u8]) {
    let payload_bytes = payload.len() as u64;
    FrameHeader { fin: Fin::Final, opcode, mask: None, payload_bytes }.write(out);
    out.extend_from_slice(payload);
}

/// Appends a complete masked frame, as sent by a client. `mask` must be unpredictable (RFC 6455
/// section 10.3).
pub fn write_masked_frame(out: &mut Vec<u8>, opcode: Opcode, payload: &[u8], mask: [u8; 4]) {
    let payload_bytes = payload.len() as u64;
    FrameHeader { fin: Fin::Final, opcode, mask: Some(mask), payload_bytes }.write(out);
    let start = out.len();
    out.extend_from_slice(payload);
    apply_mask(&mut out[start..], mask, 0);
}
