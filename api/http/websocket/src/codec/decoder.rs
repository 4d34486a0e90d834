//! An incremental WebSocket message decoder with bounded memory use and no I/O.
//!
//! An idle decoder owns no heap memory. A message that is complete within one input buffer is not
//! copied.

use super::{
    Fin, FrameHeader, MAX_CONTROL_PAYLOAD_BYTES, MAX_HEADER_BYTES, Opcode, ProtocolError,
    apply_mask, is_valid_close_code,
};

/// The side of the connection that the decoder runs on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndpointRole {
    /// The server side, which requires incoming frames to be masked.
    Server,
    /// The client side, which requires incoming frames to be unmasked.
    Client,
}

/// A message or control frame received from the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecodeEvent<'a> {
    /// A complete text message.
    Text(&'a str),
    /// A complete binary message.
    Binary(&'a [u8]),
    /// A Ping frame. The receiver must reply with a Pong that has the same payload.
    Ping(&'a [u8]),
    /// A Pong frame with its payload.
    Pong(&'a [u8]),
    /// A Close frame, with the peer's close code if present.
    Close(Option<u16>),
}

/// An event handler's decision to continue or pause decoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    /// Continue with the next event.
    Continue,
    /// Stop decoding after this event. The caller passes the remaining input to the decoder later.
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
    /// Opcode of the fragmented message in progress.
    fragmented_opcode: Option<Opcode>,
    data: Vec<u8>,
    /// Length of the prefix of `data` that has been validated as UTF-8.
    valid_utf8_len: usize,
    control: Vec<u8>,
    max_message_bytes: usize,
    is_discarding: bool,
}

impl Decoder {
    /// Creates a decoder that rejects messages larger than `max_message_bytes`.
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
            is_discarding: false,
        }
    }

    /// Decodes `input`, unmasking it in place, and passes each event to `on_event`.
    ///
    /// Stops when the input ends or `on_event` returns [`Flow::Pause`]. Returns the number of bytes
    /// consumed.
    ///
    /// # Errors
    /// Returns a [`ProtocolError`] if the peer violates the protocol or a size limit. The decoder
    /// must not be used afterward.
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

    /// Frees the incomplete message, and buffers no later one. Only the events of control frames are
    /// meaningful afterward.
    pub(crate) fn discard_messages(&mut self) {
        (self.data, self.valid_utf8_len, self.is_discarding) = (Vec::new(), 0, true);
    }

    /// Returns the number of bytes buffered for incomplete messages.
    pub fn buffered_bytes(&self) -> usize {
        self.data.len() + self.control.len()
    }

    /// Returns `true` if no partial frame or message is buffered.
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
        // Subtract `buffered` from the header length to get the number of bytes consumed from
        // `input`. The first `buffered` bytes of the frame header came from an earlier call.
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

    /// Returns `true` if the frame is a complete message on its own.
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
        if self.is_discarding {
            return Ok(());
        }
        // Grow the buffer only as data arrives. Never allocate based on the length in the header.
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
            Opcode::Continuation => self
                .fragmented_opcode
                .expect("validate_header rejects unexpected continuation frames"),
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

/// Returns the length of the valid UTF-8 prefix. A truncated last character is allowed, but invalid
/// bytes are an error.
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
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::codec::{CloseCode, write_close, write_frame, write_masked_frame};

    const MAX_MESSAGE_BYTES: usize = 64 * 1024;

    /// An event that owns its payload.
    #[derive(Debug, Clone, PartialEq)]
    enum OwnedEvent {
        Text(String),
        Binary(Vec<u8>),
        Ping(Vec<u8>),
        Pong(Vec<u8>),
        Close(Option<u16>),
    }

    fn to_owned_event(event: DecodeEvent<'_>) -> OwnedEvent {
        match event {
            DecodeEvent::Text(text) => OwnedEvent::Text(text.to_owned()),
            DecodeEvent::Binary(bytes) => OwnedEvent::Binary(bytes.to_vec()),
            DecodeEvent::Ping(bytes) => OwnedEvent::Ping(bytes.to_vec()),
            DecodeEvent::Pong(bytes) => OwnedEvent::Pong(bytes.to_vec()),
            DecodeEvent::Close(code) => OwnedEvent::Close(code),
        }
    }

    /// Decodes `bytes` in chunks of `chunk_size`.
    fn decode_in_chunks(
        role: EndpointRole,
        bytes: &[u8],
        chunk_size: usize,
    ) -> Result<Vec<OwnedEvent>, ProtocolError> {
        let mut decoder = Decoder::new(role, MAX_MESSAGE_BYTES);
        let mut events = Vec::new();
        for chunk in bytes.chunks(chunk_size.max(1)) {
            let mut chunk = chunk.to_vec();
            let consumed = decoder.feed(&mut chunk, |event| {
                events.push(to_owned_event(event));
                Flow::Continue
            })?;
            assert_eq!(consumed, chunk.len());
        }
        Ok(events)
    }

    /// Decodes as a server with several chunk sizes, and asserts that the results are identical.
    fn decode(bytes: &[u8]) -> Result<Vec<OwnedEvent>, ProtocolError> {
        let expected = decode_in_chunks(EndpointRole::Server, bytes, usize::MAX);
        for chunk_size in [1, 2, 3, 7, 64] {
            assert_eq!(
                decode_in_chunks(EndpointRole::Server, bytes, chunk_size),
                expected,
                "result should be the same with chunk size {chunk_size}"
            );
        }
        expected
    }

    fn masked_frame(first_byte: u8, payload: &[u8]) -> Vec<u8> {
        let mask = [0x12, 0x34, 0x56, 0x78];
        let mut out = vec![first_byte, 0x80 | u8::try_from(payload.len()).unwrap().min(125)];
        assert!(payload.len() <= 125);
        out.extend_from_slice(&mask);
        let start = out.len();
        out.extend_from_slice(payload);
        apply_mask(&mut out[start..], mask, 0);
        out
    }

    const TEXT: u8 = 0x1;
    const BINARY: u8 = 0x2;
    const FIN: u8 = 0x80;

    #[test]
    fn rfc_examples_decode() {
        // These examples are from RFC 6455 section 5.7.
        let hello = OwnedEvent::Text("Hello".into());
        let masked = hex::decode("818537fa213d7f9f4d5158").unwrap();
        assert_eq!(decode(&masked), Ok(vec![hello.clone()]));
        let unmasked = hex::decode("810548656c6c6f").unwrap();
        assert_eq!(decode_in_chunks(EndpointRole::Client, &unmasked, 1), Ok(vec![hello.clone()]));
        let fragments = hex::decode("010348656c80026c6f").unwrap();
        assert_eq!(decode_in_chunks(EndpointRole::Client, &fragments, 2), Ok(vec![hello]));
        let pong = hex::decode("8a8537fa213d7f9f4d5158").unwrap();
        assert_eq!(decode(&pong), Ok(vec![OwnedEvent::Pong(b"Hello".to_vec())]));
    }

    #[test]
    fn fragments_are_reassembled_around_control_frames() {
        let bytes = [
            masked_frame(TEXT, b"one "),
            masked_frame(FIN | 0x9, b"ping"),
            masked_frame(0, b""),
            masked_frame(FIN | 0xA, b"pong"),
            masked_frame(FIN, b"two"),
            masked_frame(FIN | BINARY, b""),
        ]
        .concat();
        let expected = vec![
            OwnedEvent::Ping(b"ping".to_vec()),
            OwnedEvent::Pong(b"pong".to_vec()),
            OwnedEvent::Text("one two".into()),
            OwnedEvent::Binary(vec![]),
        ];
        assert_eq!(decode(&bytes), Ok(expected));
    }

    #[test]
    fn utf8_character_split_across_fragments_decodes() {
        let text = "κόσμε 😀".as_bytes();
        let mut bytes = masked_frame(TEXT, &text[..1]);
        for byte in &text[1..] {
            bytes.extend(masked_frame(0, &[*byte]));
        }
        bytes.extend(masked_frame(FIN, b""));
        assert_eq!(decode(&bytes), Ok(vec![OwnedEvent::Text("κόσμε 😀".into())]));
    }

    #[test]
    fn malformed_frames_are_rejected() {
        use ProtocolError as E;
        let long_control = [vec![FIN | 0x9, 0xFE, 0, 126, 0, 0, 0, 0], vec![0; 126]].concat();
        let cases: Vec<(Vec<u8>, ProtocolError)> = vec![
            (masked_frame(FIN | 0x40 | TEXT, b"x"), E::ReservedBits),
            (masked_frame(FIN | 0x20 | TEXT, b"x"), E::ReservedBits),
            (masked_frame(FIN | 0x10 | 0x9, b"x"), E::ReservedBits),
            (masked_frame(FIN | 0x3, b""), E::UnknownOpcode),
            (masked_frame(FIN | 0x7, b""), E::UnknownOpcode),
            (masked_frame(FIN | 0xB, b""), E::UnknownOpcode),
            (masked_frame(FIN | 0xF, b""), E::UnknownOpcode),
            (masked_frame(0x9, b"x"), E::FragmentedControl),
            (masked_frame(0x8, b""), E::FragmentedControl),
            (long_control, E::ControlTooLong),
            (vec![FIN | TEXT, 0x01, b'x'], E::Unmasked),
            (masked_frame(FIN, b"x"), E::UnexpectedContinuation),
            (masked_frame(0, b"x"), E::UnexpectedContinuation),
            (
                [masked_frame(TEXT, b"a"), masked_frame(FIN | TEXT, b"b")].concat(),
                E::ExpectedContinuation,
            ),
            (
                [masked_frame(TEXT, b"a"), masked_frame(BINARY, b"b")].concat(),
                E::ExpectedContinuation,
            ),
            (vec![FIN | TEXT, 0xFE, 0, 5, 0, 0, 0, 0], E::NonMinimalLength),
            (vec![FIN | TEXT, 0xFF, 0, 0, 0, 0, 0, 0, 0xFF, 0xFF], E::NonMinimalLength),
            (vec![FIN | TEXT, 0xFF, 0x80, 0, 0, 0, 0, 0, 0, 0], E::NonMinimalLength),
            (masked_frame(FIN | TEXT, b"\xC0\x80"), E::InvalidUtf8),
            (masked_frame(FIN | TEXT, b"\xED\xA0\x80"), E::InvalidUtf8),
            (masked_frame(FIN | TEXT, b"abc\xE2\x82"), E::InvalidUtf8),
            ([masked_frame(TEXT, b"a\xE2"), masked_frame(FIN, b"")].concat(), E::InvalidUtf8),
            // Invalid UTF-8 is rejected immediately, before the message ends.
            ([masked_frame(TEXT, b"a\xFF")].concat(), E::InvalidUtf8),
        ];
        for (bytes, error) in cases {
            assert_eq!(decode(&bytes), Err(error), "{}", hex::encode(&bytes));
        }
        let masked = masked_frame(FIN | TEXT, b"x");
        assert_eq!(decode_in_chunks(EndpointRole::Client, &masked, 1), Err(E::Masked));
    }

    #[test]
    fn close_codes_are_validated() {
        let close = |payload: &[u8]| decode(&masked_frame(FIN | 0x8, payload));
        assert_eq!(close(b""), Ok(vec![OwnedEvent::Close(None)]));
        for code in [1000u16, 1001, 1003, 1007, 1011, 1012, 1013, 1014, 3000, 3999, 4000, 4999] {
            assert_eq!(
                close(&code.to_be_bytes()),
                Ok(vec![OwnedEvent::Close(Some(code))]),
                "{code}"
            );
        }
        for code in [0u16, 999, 1004, 1005, 1006, 1015, 1016, 1100, 2000, 2999, 5000, 65535] {
            assert_eq!(close(&code.to_be_bytes()), Err(ProtocolError::InvalidCloseFrame), "{code}");
        }
        assert_eq!(close(&[3]), Err(ProtocolError::InvalidCloseFrame));
        assert_eq!(close(b"\x03\xE8\xFF"), Err(ProtocolError::InvalidUtf8));
        let longest = [&[0x03, 0xE8][..], &[b'x'; 123]].concat();
        assert_eq!(close(&longest), Ok(vec![OwnedEvent::Close(Some(1000))]));
    }

    #[test]
    fn oversized_message_is_rejected_from_frame_header() {
        let mut header = vec![FIN | TEXT, 0xFF];
        header.extend_from_slice(&(1u64 << 40).to_be_bytes());
        header.extend_from_slice(&[0; 4]);
        assert_eq!(decode(&header), Err(ProtocolError::MessageTooLarge));
        let fragment = |first_byte| {
            let mut out = vec![];
            write_masked_frame(
                &mut out,
                Opcode::Binary,
                &vec![0; MAX_MESSAGE_BYTES / 2 + 1],
                [1, 2, 3, 4],
            );
            out[0] = first_byte;
            out
        };
        let bytes = [fragment(BINARY), fragment(FIN)].concat();
        assert_eq!(
            decode_in_chunks(EndpointRole::Server, &bytes, 4096),
            Err(ProtocolError::MessageTooLarge)
        );
    }

    #[test]
    fn pause_leaves_remaining_input_unconsumed() {
        let mut bytes = [masked_frame(FIN | TEXT, b"a"), masked_frame(FIN | TEXT, b"b")].concat();
        let mut decoder = Decoder::new(EndpointRole::Server, MAX_MESSAGE_BYTES);
        let mut events = Vec::new();
        let consumed = decoder
            .feed(&mut bytes, |event| {
                events.push(to_owned_event(event));
                Flow::Pause
            })
            .unwrap();
        assert_eq!(consumed, bytes.len() / 2);
        let result = decoder.feed(&mut bytes[consumed..], |event| {
            events.push(to_owned_event(event));
            Flow::Continue
        });
        assert_eq!(result, Ok(consumed));
        assert_eq!(events, [OwnedEvent::Text("a".into()), OwnedEvent::Text("b".into())]);
        assert!(decoder.is_idle());
    }

    #[test]
    fn idle_decoder_holds_no_heap_memory() {
        let mut decoder = Decoder::new(EndpointRole::Server, MAX_MESSAGE_BYTES);
        let mut bytes = Vec::new();
        write_masked_frame(&mut bytes, Opcode::Text, "x".repeat(5000).as_bytes(), [9, 8, 7, 6]);
        for chunk in bytes.chunks_mut(1000) {
            decoder.feed(chunk, |_| Flow::Continue).unwrap();
        }
        assert!(decoder.is_idle());
        assert_eq!((decoder.data.capacity(), decoder.control.capacity()), (0, 0));
    }

    #[test]
    fn encoded_close_frames_decode() {
        let codes = [CloseCode::Restart, CloseCode::KeyRevoked, CloseCode::TooSlow];
        for code in codes {
            let mut out = Vec::new();
            write_close(&mut out, code.code(), code.reason(), None);
            let events = decode_in_chunks(EndpointRole::Client, &out, 3);
            assert_eq!(events, Ok(vec![OwnedEvent::Close(Some(code.code()))]));
        }
    }

    /// Random input must never cause a panic, an infinite loop or buffering beyond the limit.
    #[test]
    fn random_input_does_not_panic_or_exceed_limits() {
        let mut state = 0x2545_F491_4F6C_DD1D_u64;
        let mut next = || {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state
        };
        for _ in 0..20_000 {
            let length = (next() % 200) as usize;
            let mut bytes: Vec<u8> = (0..length).map(|_| next() as u8).collect();
            // Give half of the random inputs a valid WebSocket frame header, so that the test also
            // reaches the code that decodes payloads.
            if length > 6 && next() % 2 == 0 {
                bytes[0] = FIN | (next() % 3) as u8;
                bytes[1] = 0x80 | (next() % 126) as u8;
            }
            let mut decoder = Decoder::new(EndpointRole::Server, 1024);
            for chunk in bytes.chunks_mut(1 + (next() % 50) as usize) {
                if decoder.feed(chunk, |_| Flow::Continue).is_err() {
                    break;
                }
            }
            assert!(
                decoder.data.len() <= 1024 && decoder.control.len() <= MAX_CONTROL_PAYLOAD_BYTES
            );
        }
    }

    fn messages() -> impl Strategy<Value = Vec<OwnedEvent>> {
        let control = || proptest::collection::vec(any::<u8>(), 0..=125);
        let message = prop_oneof![
            ".{0,300}".prop_map(OwnedEvent::Text),
            proptest::collection::vec(any::<u8>(), 0..70_000 / 2).prop_map(OwnedEvent::Binary),
            control().prop_map(OwnedEvent::Ping),
            control().prop_map(OwnedEvent::Pong),
        ];
        proptest::collection::vec(message, 0..6)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]

        #[test]
        fn encoded_messages_round_trip(
            messages in messages(),
            mask in any::<[u8; 4]>(),
            chunk_size in 1usize..5000,
        ) {
            let mut masked = Vec::new();
            let mut unmasked = Vec::new();
            for message in &messages {
                let (opcode, payload) = match message {
                    OwnedEvent::Text(text) => (Opcode::Text, text.as_bytes()),
                    OwnedEvent::Binary(bytes) => (Opcode::Binary, bytes.as_slice()),
                    OwnedEvent::Ping(bytes) => (Opcode::Ping, bytes.as_slice()),
                    OwnedEvent::Pong(bytes) => (Opcode::Pong, bytes.as_slice()),
                    OwnedEvent::Close(_) => unreachable!("the strategy generates no Close events"),
                };
                write_masked_frame(&mut masked, opcode, payload, mask);
                write_frame(&mut unmasked, opcode, payload);
            }
            prop_assert_eq!(decode_in_chunks(EndpointRole::Server, &masked, chunk_size).unwrap(), messages.clone());
            prop_assert_eq!(decode_in_chunks(EndpointRole::Client, &unmasked, chunk_size).unwrap(), messages);
        }

        #[test]
        fn masking_twice_restores_input(
            mut bytes in proptest::collection::vec(any::<u8>(), 0..200),
            mask in any::<[u8; 4]>(),
            split_at in 0usize..200,
        ) {
            let original = bytes.clone();
            let split_at = split_at.min(bytes.len());
            apply_mask(&mut bytes, mask, 0);
            let (left, right) = bytes.split_at_mut(split_at);
            apply_mask(left, mask, 0);
            apply_mask(right, mask, split_at as u64);
            prop_assert_eq!(bytes, original);
        }
    }
}
