//! WebSocket close codes that the server sends or accepts.

/// The reason for closing a connection, as sent to the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum CloseCode {
    /// 1000: normal closure.
    Normal = 1000,
    /// 1002: the peer violated RFC 6455.
    Protocol = 1002,
    /// 1003: unsupported message type, such as a binary frame on a JSON connection.
    Unsupported = 1003,
    /// 1007: the payload is not valid UTF-8 or JSON.
    InvalidPayload = 1007,
    /// 1009: a message exceeds the size limit.
    TooLarge = 1009,
    /// 1011: internal server error.
    Internal = 1011,
    /// 1012: the node is restarting, or has lost contact with its cluster. The client should
    /// reconnect to another node.
    Restart = 1012,
    /// 1013: the cluster is temporarily unavailable. The client should reconnect after a delay.
    TryAgainLater = 1013,
    /// 3000: authentication failed. The client should not reconnect with the same key.
    Unauthenticated = 3000,
    /// 3003: the operator has banned the device. The client should not reconnect or register again.
    Forbidden = 3003,
    /// 4401: the API key was revoked. The client should not reconnect with that key.
    KeyRevoked = 4401,
    /// 4408: the peer stopped reading or did not finish sending a message. The client should
    /// reconnect, and unacknowledged messages are then redelivered.
    TooSlow = 4408,
}

impl CloseCode {
    /// Returns the numeric close code.
    pub fn code(self) -> u16 {
        self as u16
    }

    /// Returns the reason text for the Close frame, which advises the client what to do.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Normal => "",
            Self::Protocol => "protocol error",
            Self::Unsupported => "send JSON in text frames",
            Self::InvalidPayload => "send JSON in UTF-8",
            Self::TooLarge => "frame too large",
            Self::Internal => "internal error, reconnect",
            Self::Restart => "node is unavailable, reconnect to another node and resume",
            Self::TryAgainLater => "try again later",
            Self::Unauthenticated => "not authenticated",
            Self::Forbidden => "this device is banned",
            Self::KeyRevoked => "API key revoked, register again",
            Self::TooSlow => "too slow, reconnect",
        }
    }
}

/// Returns `true` if a peer may send this close code (RFC 6455 section 7.4 and the IANA registry).
pub fn is_valid_close_code(code: u16) -> bool {
    matches!(code, 1000..=1003 | 1007..=1014 | 3000..=4999)
}
