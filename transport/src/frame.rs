//! Encodes and incrementally decodes the frames that nodes exchange on a lane (a long-lived QUIC
//! stream). This module does no I/O.
//!
//! All integers are big-endian:
//!
//! ```text
//! u32 length of what follows │ u8 version │ u8 kind │ u64 request id │ u32 deadline ms │ payload
//! ```
//!
//! The deadline is the time that the caller has left, and is 0 except in a request. The payload of
//! a rejection is one byte with the reason. No frame cancels a request.
//!
//! The decoder accepts input in chunks of any size. It allocates one payload at a time, of at most
//! [`MAX_FRAME_BYTES`].

use bytes::{Buf, Bytes, BytesMut};

use crate::{close_code::CloseCode, network::MAX_FRAME_BYTES};

/// Version of the frame layout.
pub(crate) const FRAME_VERSION: u8 = 1;

/// Size of the length field, in bytes.
const PREFIX_BYTES: usize = 4;

/// Size in bytes of the frame header without its length field. It covers the version, frame kind,
/// request id and deadline.
const FIELDS_BYTES: usize = 1 + 1 + 8 + 4;

/// Total size of a frame header, in bytes.
pub(crate) const HEADER_BYTES: usize = PREFIX_BYTES + FIELDS_BYTES;

/// Reason code in a rejection frame: the receiving node's handler declined to process the request.
pub(crate) const REJECT_DECLINED: u8 = 0;

/// Reason code in a rejection frame: the receiving node is already serving too many requests from
/// the caller.
pub(crate) const REJECT_BUSY: u8 = 1;

/// Reason code in a rejection frame: the receiving node's handler failed, and may have processed
/// the request.
pub(crate) const REJECT_FAILED: u8 = 2;

/// The type of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::FromRepr)]
#[repr(u8)]
pub(crate) enum FrameKind {
    /// A request that expects a response or rejection with the same request id.
    Request = 0,
    /// The response to a request.
    Response = 1,
    /// Reports that a request will get no response. The payload is one reason byte.
    Rejection = 2,
    /// A one-way message that gets no response.
    Notification = 3,
}

/// The fields of a frame that precede its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    /// The frame type.
    pub(crate) kind: FrameKind,
    /// Id that matches a response to its request. Always 0 in notifications.
    pub(crate) id: u64,
    /// Milliseconds until the caller's deadline. Always 0 except in requests.
    pub(crate) deadline_ms: u32,
}

impl FrameHeader {
    /// Encodes this frame header for a payload that is `payload_bytes` long. The caller must have
    /// checked that the payload does not exceed [`MAX_FRAME_BYTES`].
    pub(crate) fn encode(&self, payload_bytes: usize) -> [u8; HEADER_BYTES] {
        assert!(
            payload_bytes <= MAX_FRAME_BYTES,
            "the payload size is checked against the limit before a frame is queued"
        );
        let length = (FIELDS_BYTES + payload_bytes) as u32;
        let mut header = [0; HEADER_BYTES];
        header[..4].copy_from_slice(&length.to_be_bytes());
        header[4] = FRAME_VERSION;
        header[5] = self.kind as u8;
        header[6..14].copy_from_slice(&self.id.to_be_bytes());
        header[14..].copy_from_slice(&self.deadline_ms.to_be_bytes());
        header
    }
}

/// A decoded frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    /// The frame's header.
    pub(crate) header: FrameHeader,
    /// The payload. It has its own allocation, so holding it does not keep packet buffers alive.
    pub(crate) payload: Bytes,
}

/// Incremental decoder that turns a byte stream into frames.
#[derive(Debug, Default)]
pub(crate) struct FrameDecoder {
    header: [u8; HEADER_BYTES],
    header_filled: usize,
    partial: Option<PartialFrame>,
}

/// A frame whose payload has not fully arrived.
#[derive(Debug)]
struct PartialFrame {
    header: FrameHeader,
    remaining: usize,
    payload: BytesMut,
}

impl FrameDecoder {
    /// Consumes bytes from `input` and returns the next frame, or `None` if more input is needed.
    /// An error is the code with which to close the connection. The decoder must not be used after
    /// an error.
    pub(crate) fn decode(&mut self, input: &mut Bytes) -> Result<Option<Frame>, CloseCode> {
        loop {
            if let Some(partial) = &mut self.partial {
                let len = partial.remaining.min(input.len());
                partial.payload.extend_from_slice(&input[..len]);
                input.advance(len);
                partial.remaining -= len;
                let complete = self.partial.take_if(|partial| partial.remaining == 0);
                let Some(PartialFrame { header, payload, .. }) = complete else { return Ok(None) };
                return Ok(Some(Frame { header, payload: payload.freeze() }));
            }
            let len = (HEADER_BYTES - self.header_filled).min(input.len());
            self.header[self.header_filled..self.header_filled + len]
                .copy_from_slice(&input[..len]);
            input.advance(len);
            self.header_filled += len;
            self.check_prefix()?;
            if self.header_filled < HEADER_BYTES {
                return Ok(None);
            }
            self.header_filled = 0;
            self.partial = Some(decode_header(&self.header)?);
        }
    }

    /// Validates a frame's length and version fields as soon as they arrive, before the header is
    /// complete. A peer therefore cannot block the stream by slowly sending invalid data.
    fn check_prefix(&self) -> Result<(), CloseCode> {
        if self.header_filled >= PREFIX_BYTES {
            payload_bytes(&self.header)?;
        }
        if self.header_filled > PREFIX_BYTES && self.header[4] != FRAME_VERSION {
            return Err(CloseCode::UnknownFrameVersion);
        }
        Ok(())
    }
}

fn payload_bytes(header: &[u8; HEADER_BYTES]) -> Result<usize, CloseCode> {
    let length = u32::from_be_bytes([header[0], header[1], header[2], header[3]]) as usize;
    match length.checked_sub(FIELDS_BYTES) {
        Some(bytes) if bytes <= MAX_FRAME_BYTES => Ok(bytes),
        _ => Err(CloseCode::InvalidFrameLength),
    }
}

fn decode_header(header: &[u8; HEADER_BYTES]) -> Result<PartialFrame, CloseCode> {
    let remaining = payload_bytes(header)?;
    // `check_prefix` has already checked the version.
    let mut fields = &header[PREFIX_BYTES + 1..];
    let kind = FrameKind::from_repr(fields.get_u8()).ok_or(CloseCode::UnknownFrameKind)?;
    let header = FrameHeader { kind, id: fields.get_u64(), deadline_ms: fields.get_u32() };
    Ok(PartialFrame { header, remaining, payload: BytesMut::with_capacity(remaining) })
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn encode(frame: &Frame) -> Vec<u8> {
        let mut bytes = frame.header.encode(frame.payload.len()).to_vec();
        bytes.extend_from_slice(&frame.payload);
        bytes
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    fn decode_all(bytes: &[u8], chunk_sizes: &[usize]) -> Result<Vec<Frame>, CloseCode> {
        let mut decoder = FrameDecoder::default();
        let mut frames = Vec::new();
        let mut rest = bytes;
        let mut chunk_sizes = chunk_sizes.iter().cycle();
        while !rest.is_empty() {
            let size = chunk_sizes.next().map_or(rest.len(), |size| (size + 1).min(rest.len()));
            let (chunk, after) = rest.split_at(size);
            rest = after;
            let mut input = Bytes::copy_from_slice(chunk);
            while let Some(frame) = decoder.decode(&mut input)? {
                frames.push(frame);
            }
        }
        Ok(frames)
    }

    fn frames() -> impl Strategy<Value = Frame> {
        let kinds = prop_oneof![
            Just(FrameKind::Request),
            Just(FrameKind::Response),
            Just(FrameKind::Rejection),
            Just(FrameKind::Notification),
        ];
        (kinds, any::<u64>(), any::<u32>(), vec(any::<u8>(), 0..600)).prop_map(
            |(kind, id, deadline_ms, payload)| Frame {
                header: FrameHeader { kind, id, deadline_ms },
                payload: payload.into(),
            },
        )
    }

    proptest! {
        #[test]
        fn frames_round_trip_under_any_chunking(
            frames in vec(frames(), 0..12),
            chunk_sizes in vec(0usize..200, 1..20),
        ) {
            let bytes: Vec<u8> = frames.iter().flat_map(encode).collect();
            prop_assert_eq!(decode_all(&bytes, &chunk_sizes).unwrap(), frames);
        }

        #[test]
        fn garbage_decodes_identically_under_any_chunking(
            bytes in vec(any::<u8>(), 0..400),
            chunk_sizes in vec(0usize..50, 1..20),
        ) {
            let whole = decode_all(&bytes, &[]);
            let chunked = decode_all(&bytes, &chunk_sizes);
            prop_assert_eq!(whole.is_err(), chunked.is_err());
            if let Ok(whole) = whole {
                prop_assert_eq!(whole, chunked.unwrap());
            }
        }
    }

    #[test]
    fn encoding_matches_documented_layout() {
        let cases = [
            (FrameKind::Request, 0x0102_0304_0506_0708, 5_000, "ping"),
            (FrameKind::Response, 7, 0, "pong"),
            (FrameKind::Rejection, 8, 0, "\u{1}"),
            (FrameKind::Notification, 0, 0, ""),
        ];
        let encoded: Vec<String> = cases
            .into_iter()
            .map(|(kind, id, deadline_ms, payload)| {
                let header = FrameHeader { kind, id, deadline_ms };
                hex(&encode(&Frame { header, payload: Bytes::from(payload) }))
            })
            .collect();
        assert_eq!(
            encoded,
            [
                "000000120100010203040506070800001388\
                 70696e67",
                "000000120101000000000000000700000000\
                 706f6e67",
                "0000000f0102000000000000000800000000\
                 01",
                "0000000e0103000000000000000000000000",
            ]
        );
    }

    #[test]
    fn oversized_length_is_rejected_before_header_completes() {
        let length = (FIELDS_BYTES + MAX_FRAME_BYTES + 1) as u32;
        let mut input = Bytes::copy_from_slice(&length.to_be_bytes());
        assert_eq!(FrameDecoder::default().decode(&mut input), Err(CloseCode::InvalidFrameLength));
    }

    #[test]
    fn length_shorter_than_header_is_rejected() {
        let mut input = Bytes::from_static(&[0, 0, 0, 13]);
        assert_eq!(FrameDecoder::default().decode(&mut input), Err(CloseCode::InvalidFrameLength));
    }

    #[test]
    fn unknown_version_and_kind_are_rejected() {
        let header = FrameHeader { kind: FrameKind::Notification, id: 0, deadline_ms: 0 };
        let mut version = header.encode(0);
        version[4] = 2;
        let mut input = Bytes::copy_from_slice(&version[..5]);
        assert_eq!(FrameDecoder::default().decode(&mut input), Err(CloseCode::UnknownFrameVersion));
        let mut kind = header.encode(0);
        kind[5] = 4;
        let mut input = Bytes::copy_from_slice(&kind);
        assert_eq!(FrameDecoder::default().decode(&mut input), Err(CloseCode::UnknownFrameKind));
    }
}
