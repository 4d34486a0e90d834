//! Bytes in, messages out: an incremental, bounded decoder with no I/O.
//!
//! An idle decoder owns no heap memory. A message that lies whole in the input is handed out
//! without a copy.

use super::{
    Fin, FrameHeader, MAX_CONTROL_PAYLOAD_BYTES, MAX_HEADER_BYTES, Opcode, ProtocolError,
    apply_mask, is_valid_close_code,
};

/// Which side of the connection decodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndpointRole {
    /// Frames must be masked.
    Server,
    /// Frames must not be masked.
    Client,
}

/// What the peer sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecodeEvent<'a> {
    /// A whole text message.
    Text(&'a str),
    /// A whole binary message.
    Binary(&'a [u8]),
    /// A Ping: answer with the same payload.
    Ping(&'a [u8]),
    /// A Pong.
    Pong(&'a [u8]),
    /// The closing handshake, with the peer's code if it gave one.
    Close(Option<u16>),
}

/// Whether the receiver of an event takes another one now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    /// Go on.
    Continue,
    /// Stop after this event; the rest of the input is fed later.
    Pause,
}

#[derive(Debug, Clone, Copy)]
enum DecodeState {
    Header,
    Payload { header: FrameHeader, payload_read: u64 },
}

/// Turns a byte stream into [`DecodeEvent`]s.
#[derive(Debug)]
pub struct Decoder {
    role: EndpointRole,
    state: DecodeState,
    header: [u8; MAX_HEADER_BYTES],
    header_len: u8,
    /// The opcode of the fragmented message under way.
    fragmented_opcode: Option<Opcode>,
    data: Vec<u8>,
    /// How much of `data` is known to be UTF-8.
    valid_utf8_len: usize,
    control: Vec<u8>,
    max_message_bytes: usize,
}

impl Decoder {
    /// A decoder that refuses messages over `max_message_bytes`.
    pub fn new(role: EndpointRole, max_message_bytes: usize) -> Self {
        Self {
            role,
            state: DecodeState::Header,
            header: [0; MAX_HEADER_BYTES],
            header_len: 0,
            fragmented_opcode: None,
            data: Vec::new(),
            valid_utf8_len: 0,
            control: Vec::new(),
            max_message_bytes,
        }
    }

    /// Decodes `input` (unmasking in place) and hands each event to `take`, until the input ends
    /// or `take` pauses. The answer is how many bytes were consumed.
    ///
    /// # Errors
    /// When the peer breaks the protocol or a limit; the decoder must not be used afterwards.
    pub fn feed(
        &mut self,
        input: &mut [u8],
        mut on_event: impl FnMut(DecodeEvent<'_>) -> Flow,
    ) -> Result<usize, ProtocolError> {
        let mut pos = 0;
        loop {
            let (header, payload_read) = match self.state {
                DecodeState::Payload { header, payload_read } => (header, payload_read),
                DecodeState::Header => match self.read_header(&input[pos..])? {
                    (consumed, None) => return Ok(pos + consumed),
                    (consumed, Some(header)) => {
                        pos += consumed;
                        (header, 0)
                    }
                },
            };
            let remaining = header.payload_bytes - payload_read;
            let available =
                (input.len() - pos).min(usize::try_from(remaining).unwrap_or(usize::MAX));
            let chunk = &mut input[pos..pos + available];
            if let Some(mask) = header.mask {
                apply_mask(chunk, mask, payload_read);
            }
            pos += available;
            let complete = available as u64 == remaining;
            let flow = if complete && payload_read == 0 && self.is_unfragmented(&header) {
                self.state = DecodeState::Header;
                Some(emit_event(&header, chunk, &mut on_event)?)
            } else {
                self.append(&header, chunk)?;
                self.state =
                    DecodeState::Payload { header, payload_read: payload_read + available as u64 };
                if complete {
                    self.state = DecodeState::Header;
                    self.finish_frame(&header, &mut on_event)?
                } else {
                    None
                }
            };
            if flow == Some(Flow::Pause) || pos == input.len() {
                return Ok(pos);
            }
        }
    }

    /// Bytes held of a message that is not complete.
    pub fn buffered_bytes(&self) -> usize {
        self.data.len() + self.control.len()
    }

    /// Whether nothing of a message or frame is held back.
    pub fn is_idle(&self) -> bool {
        matches!(self.state, DecodeState::Header)
            && self.header_len == 0
            && self.fragmented_opcode.is_none()
    }

    fn read_header(&mut self, input: &[u8]) -> Result<(usize, Option<FrameHeader>), ProtocolError> {
        let buffered = usize::from(self.header_len);
        let copied = input.len().min(MAX_HEADER_BYTES - buffered);
        self.header[buffered..buffered + copied].copy_from_slice(&input[..copied]);
        let Some((header, length)) = FrameHeader::parse(&self.header[..buffered + copied])? else {
            self.header_len += copied as u8;
            return Ok((copied, None));
        };
        self.header_len = 0;
        self.validate_header(&header)?;
        // A header that was incomplete before ends within this input.
        Ok((length - buffered, Some(header)))
    }

    fn validate_header(&self, header: &FrameHeader) -> Result<(), ProtocolError> {
        match (self.role, header.mask) {
            (EndpointRole::Server, None) => return Err(ProtocolError::Unmasked),
            (EndpointRole::Client, Some(_)) => return Err(ProtocolError::Masked),
            _ => {}
        }
        match (header.opcode, self.fragmented_opcode) {
            (Opcode::Continuation, None) => return Err(ProtocolError::UnexpectedContinuation),
            (Opcode::Text | Opcode::Binary, Some(_)) => {
                return Err(ProtocolError::ExpectedContinuation);
            }
            _ => {}
        }
        let remaining = (self.max_message_bytes - self.data.len()) as u64;
        if !header.opcode.is_control() && header.payload_bytes > remaining {
            return Err(ProtocolError::MessageTooLarge);
        }
        Ok(())
    }

    /// Whether the frame is a message by itself.
    fn is_unfragmented(&self, header: &FrameHeader) -> bool {
        header.opcode.is_control()
            || (header.fin == Fin::Final && header.opcode != Opcode::Continuation)
    }

    fn append(&mut self, header: &FrameHeader, chunk: &[u8]) -> Result<(), ProtocolError> {
        if header.opcode.is_control() {
            debug_assert!(self.control.len() + chunk.len() <= MAX_CONTROL_PAYLOAD_BYTES);
            self.control.extend_from_slice(chunk);
            return Ok(());
        }
        // Grows as bytes arrive, never by what a header promises.
        self.data.extend_from_slice(chunk);
        let opcode = match header.opcode {
            Opcode::Continuation => self.fragmented_opcode,
            opcode => Some(opcode),
        };
        if opcode == Some(Opcode::Text) {
            self.valid_utf8_len += valid_utf8_prefix_len(&self.data[self.valid_utf8_len..])?;
        }
        Ok(())
    }

    fn finish_frame(
        &mut self,
        header: &FrameHeader,
        on_event: &mut impl FnMut(DecodeEvent<'_>) -> Flow,
    ) -> Result<Option<Flow>, ProtocolError> {
        if header.opcode.is_control() {
            let mut control = std::mem::take(&mut self.control);
            return emit_event(header, &mut control, on_event).map(Some);
        }
        let opcode = match header.opcode {
            Opcode::Continuation => self.fragmented_opcode.expect("checked with the header"),
            opcode => opcode,
        };
        if header.fin == Fin::More {
            self.fragmented_opcode = Some(opcode);
            return Ok(None);
        }
        self.fragmented_opcode = None;
        let valid_utf8_len = std::mem::take(&mut self.valid_utf8_len);
        let mut data = std::mem::take(&mut self.data);
        if opcode == Opcode::Text && valid_utf8_len != data.len() {
            return Err(ProtocolError::InvalidUtf8);
        }
        emit_event(&FrameHeader { opcode, ..*header }, &mut data, on_event).map(Some)
    }
}

/// How many bytes of `bytes` are whole UTF-8 characters.
fn valid_utf8_prefix_len(bytes: &[u8]) -> Result<usize, ProtocolError> {
    match std::str::from_utf8(bytes) {
        Ok(text) => Ok(text.len()),
        Err(error) if error.error_len().is_none() => Ok(error.valid_up_to()),
        Err(_) => Err(ProtocolError::InvalidUtf8),
    }
}

fn emit_event(
    header: &FrameHeader,
    payload: &mut [u8],
    on_event: &mut impl FnMut(DecodeEvent<'_>) -> Flow,
) -> Result<Flow, ProtocolError> {
    let event = match header.opcode {
        Opcode::Text => {
            DecodeEvent::Text(std::str::from_utf8(payload).map_err(|_| ProtocolError::InvalidUtf8)?)
        }
        Opcode::Binary | Opcode::Continuation => DecodeEvent::Binary(payload),
        Opcode::Ping => DecodeEvent::Ping(payload),
        Opcode::Pong => DecodeEvent::Pong(payload),
        Opcode::Close => DecodeEvent::Close(parse_close_code(payload)?),
    };
    Ok(on_event(event))
}

fn parse_close_code(payload: &[u8]) -> Result<Option<u16>, ProtocolError> {
    if payload.is_empty() {
        return Ok(None);
    }
    let Some((code, reason)) = payload.split_first_chunk::<2>() else {
        return Err(ProtocolError::InvalidCloseFrame);
    };
    let code = u16::from_be_bytes(*code);
    if !is_valid_close_code(code) {
        return Err(ProtocolError::InvalidCloseFrame);
    }
    std::str::from_utf8(reason).map_err(|_| ProtocolError::InvalidUtf8)?;
    Ok(Some(code))
}

#[cfg(test)]
#[path = "decoder_test.rs"]
mod tests;
