//! The RFC 6455 frame codec: headers, masking, fragmentation, control frames and close codes.
//! Performs no I/O.

mod close_code;
mod decoder;
mod frame;

pub use close_code::{CloseCode, is_valid_close_code};
pub use decoder::{DecodeEvent, Decoder, EndpointRole, Flow};
pub use frame::{
    Fin, FrameHeader, MAX_CONTROL_PAYLOAD_BYTES, MAX_HEADER_BYTES, Opcode, apply_mask, write_frame,
    write_masked_frame,
};

/// A WebSocket protocol violation by the peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProtocolError {
    /// One of the bits RSV1 to RSV3 is set, but no extension was negotiated.
    #[error("the WebSocket frame sets a reserved bit, which is not allowed")]
    ReservedBits,
    /// The frame uses a reserved opcode.
    #[error("frame has an unknown opcode")]
    UnknownOpcode,
    /// The payload length is not minimally encoded, or is 2⁶³ or more.
    #[error("frame length is not minimally encoded")]
    NonMinimalLength,
    /// A control frame does not have the FIN bit set.
    #[error("a control frame is fragmented")]
    FragmentedControl,
    /// A control frame's payload exceeds [`MAX_CONTROL_PAYLOAD_BYTES`].
    #[error("a control frame is too long")]
    ControlTooLong,
    /// A client sent an unmasked frame.
    #[error("a client's frame is not masked")]
    Unmasked,
    /// A server sent a masked frame.
    #[error("a server's frame is masked")]
    Masked,
    /// A continuation frame arrived outside a fragmented message.
    #[error("unexpected continuation frame")]
    UnexpectedContinuation,
    /// A new message started before a fragmented message was finished.
    #[error("expected a continuation frame")]
    ExpectedContinuation,
    /// A Close frame has a truncated or forbidden close code.
    #[error("the close frame is not valid")]
    InvalidCloseFrame,
    /// A text message or close reason is not valid UTF-8.
    #[error("text is not valid UTF-8")]
    InvalidUtf8,
    /// A message exceeds the size limit.
    #[error("the message is too large")]
    MessageTooLarge,
}

impl ProtocolError {
    /// Returns the close code to send for this error.
    pub fn close_code(self) -> CloseCode {
        match self {
            Self::InvalidUtf8 => CloseCode::InvalidPayload,
            Self::MessageTooLarge => CloseCode::TooLarge,
            _ => CloseCode::Protocol,
        }
    }
}

/// Appends a Close frame to `out`. Clients must pass a `mask`.
pub fn write_close(out: &mut Vec<u8>, code: u16, reason: &str, mask: Option<[u8; 4]>) {
    let mut payload = code.to_be_bytes().to_vec();
    payload.extend_from_slice(reason.as_bytes());
    payload.truncate(MAX_CONTROL_PAYLOAD_BYTES);
    match mask {
        None => write_frame(out, Opcode::Close, &payload),
        Some(mask) => write_masked_frame(out, Opcode::Close, &payload, mask),
    }
}
