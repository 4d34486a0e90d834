//! Application close codes of node-to-node QUIC connections.

use quinn::{Connection, ConnectionError, VarInt};

/// First QUIC error code of the range for TLS alerts (RFC 9000, section 20.1).
const TLS_ALERT_BASE: u64 = 0x100;

/// The reason for closing a connection. The numeric codes are part of the protocol and are never
/// reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseCode {
    /// The process is shutting down.
    Shutdown,
    /// A newer connection from the same peer replaced this connection.
    Replaced,
    /// The remote node is not in this node's list of peers.
    NotAPeer,
    /// The peer's process has exited. This was detected by the tripwire, an idle TCP connection
    /// that the kernel closes when the process exits.
    ProcessExited,
    /// The peer's handshake frame has a version that this node does not know.
    UnknownHandshakeVersion,
    /// The peer belongs to another cluster.
    ClusterMismatch,
    /// The node id in the peer's handshake differs from the id in its certificate, or from the id
    /// of the node that this node tried to reach.
    IdentityMismatch,
    /// The peer has another recovery generation.
    GenerationMismatch,
    /// Both nodes dialed, and the other connection is kept.
    Redundant,
    /// The handshake is malformed.
    BadHandshake,
    /// The handshake timed out.
    HandshakeTimeout,
    /// The two nodes have no protocol version in common.
    NoCommonProtocol,
    /// Another process is already connected with the same node id.
    DuplicateIdentity,
    /// A frame has an invalid length.
    InvalidFrameLength,
    /// A frame has an unknown version.
    UnknownFrameVersion,
    /// A frame has an unknown type.
    UnknownFrameKind,
    /// The peer closed or reset one of the connection's long-lived QUIC streams (lanes). These
    /// streams must stay open until the connection closes.
    LaneClosed,
    /// The peer opened more QUIC streams than the fixed number that the protocol defines for a
    /// connection.
    TooManyStreams,
    /// An internal error occurred on this node.
    Internal,
}

impl CloseCode {
    const fn to_wire(self) -> (u32, &'static str) {
        match self {
            Self::Shutdown => (0, "shutting down"),
            Self::Replaced => (1, "replaced by a newer connection"),
            Self::NotAPeer => (2, "not a peer"),
            Self::ProcessExited => (3, "process ended"),
            Self::UnknownHandshakeVersion => (16, "unknown handshake version"),
            Self::ClusterMismatch => (17, "another cluster"),
            Self::IdentityMismatch => (18, "node id is not the certificate's"),
            Self::Redundant => (20, "already connected"),
            Self::BadHandshake => (21, "malformed handshake"),
            Self::HandshakeTimeout => (22, "handshake timeout"),
            Self::NoCommonProtocol => (23, "no protocol in common"),
            Self::DuplicateIdentity => (24, "another process is connected under this identity"),
            Self::GenerationMismatch => (25, "another recovery generation"),
            Self::InvalidFrameLength => (32, "impossible frame length"),
            Self::UnknownFrameVersion => (33, "unknown frame version"),
            Self::UnknownFrameKind => (34, "unknown frame kind"),
            Self::LaneClosed => (35, "lane closed"),
            Self::TooManyStreams => (36, "more streams than lanes"),
            Self::Internal => (48, "internal error"),
        }
    }

    /// Returns the human-readable reason, which is also used as a metric label.
    pub(crate) const fn reason(self) -> &'static str {
        self.to_wire().1
    }

    /// Returns `true` if `error` shows that the peer closed the connection with this code.
    pub(crate) fn matches(self, error: &ConnectionError) -> bool {
        match error {
            ConnectionError::ApplicationClosed(close) => {
                close.error_code == VarInt::from_u32(self.to_wire().0)
            }
            _ => false,
        }
    }

    /// Returns `true` if the code reports a protocol violation on an established connection.
    pub(crate) fn is_violation(self) -> bool {
        (32..48).contains(&self.to_wire().0)
    }

    /// Closes the connection with this code. Only the first close of a connection takes effect.
    pub(crate) fn close(self, connection: &Connection) {
        self.close_with_reason(connection, self.reason());
    }

    /// Closes the connection with this code and a custom reason.
    pub(crate) fn close_with_reason(self, connection: &Connection, reason: &str) {
        connection.close(VarInt::from_u32(self.to_wire().0), reason.as_bytes());
    }
}

/// Returns `true` if a handshake failed because of a certificate, cluster or version mismatch, and
/// not because a node is unavailable.
pub(crate) fn is_handshake_rejection(error: &ConnectionError) -> bool {
    match error {
        // The peer closed the connection with an application close code.
        ConnectionError::ApplicationClosed(_) => true,
        // A transport error during the handshake means that this node rejected the peer's
        // certificate.
        ConnectionError::TransportError(_) => true,
        // An error code in the range of TLS alerts means that the peer rejected this node's
        // certificate. A lower error code means that the peer is not accepting connections yet.
        ConnectionError::ConnectionClosed(close) => u64::from(close.error_code) >= TLS_ALERT_BASE,
        _ => false,
    }
}
