//! Why one side closes a connection, as it tells the other.

use quinn::{Connection, ConnectionError, VarInt};

/// Where QUIC's error codes for TLS alerts begin (RFC 9000, section 20.1).
const TLS_ALERT_BASE: u64 = 0x100;

/// Application close codes. Numbers are part of the protocol: they are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseCode {
    /// The process shuts down.
    Shutdown,
    /// A newer connection from the same peer took its place.
    Replaced,
    /// The peer is not (or no longer) in the list of peers.
    NotAPeer,
    /// The peer's process has ended, as its tripwire told.
    ProcessExited,
    /// The handshake's version is unknown.
    UnknownHandshakeVersion,
    /// The peer belongs to another cluster.
    ClusterMismatch,
    /// The node id claimed is not the one the certificate proves, or not the one dialled.
    IdentityMismatch,
    /// A later incarnation of the peer was seen before.
    StaleIncarnation,
    /// The higher node id dialled.
    WrongDirection,
    /// The handshake is not one.
    BadHandshake,
    /// The handshake took too long.
    HandshakeTimeout,
    /// The two sides speak no protocol in common.
    NoCommonProtocol,
    /// Another process is connected under this identity.
    DuplicateIdentity,
    /// A frame of impossible length.
    InvalidFrameLength,
    /// A frame of unknown version.
    UnknownFrameVersion,
    /// A frame of unknown kind.
    UnknownFrameKind,
    /// A lane was ended or reset.
    LaneClosed,
    /// More streams than lanes.
    TooManyStreams,
    /// This node failed.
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
            Self::StaleIncarnation => (19, "older incarnation"),
            Self::WrongDirection => (20, "the lower node id dials"),
            Self::BadHandshake => (21, "malformed handshake"),
            Self::HandshakeTimeout => (22, "handshake timeout"),
            Self::NoCommonProtocol => (23, "no protocol in common"),
            Self::DuplicateIdentity => (24, "another process is connected under this identity"),
            Self::InvalidFrameLength => (32, "impossible frame length"),
            Self::UnknownFrameVersion => (33, "unknown frame version"),
            Self::UnknownFrameKind => (34, "unknown frame kind"),
            Self::LaneClosed => (35, "lane closed"),
            Self::TooManyStreams => (36, "more streams than lanes"),
            Self::Internal => (48, "internal error"),
        }
    }

    /// What the code says, for people.
    pub(crate) const fn reason(self) -> &'static str {
        self.to_wire().1
    }

    /// Whether `error` is that the other end closed the connection with this code.
    pub(crate) fn matches(self, error: &ConnectionError) -> bool {
        match error {
            ConnectionError::ApplicationClosed(close) => {
                close.error_code == VarInt::from_u32(self.to_wire().0)
            }
            _ => false,
        }
    }

    /// Whether the peer broke the protocol on a standing connection.
    pub(crate) fn is_violation(self) -> bool {
        (32..48).contains(&self.to_wire().0)
    }

    /// Closes the connection with this code. The first code given is the one that counts.
    pub(crate) fn close(self, connection: &Connection) {
        self.close_with_reason(connection, self.reason());
    }

    /// Closes the connection with this code and a reason that says more.
    pub(crate) fn close_with_reason(self, connection: &Connection, reason: &str) {
        connection.close(VarInt::from_u32(self.to_wire().0), reason.as_bytes());
    }
}

/// Whether a handshake failed because the two sides do not agree (on certificates, cluster,
/// version), and not because one of them is not there yet or no more.
pub(crate) fn is_handshake_rejection(error: &ConnectionError) -> bool {
    match error {
        // It said why.
        ConnectionError::ApplicationClosed(_) => true,
        // Its certificate is not good enough for us.
        ConnectionError::TransportError(_) => true,
        // Ours is not good enough for it. Below are refusals, of a node that is about to serve.
        ConnectionError::ConnectionClosed(close) => u64::from(close.error_code) >= TLS_ALERT_BASE,
        _ => false,
    }
}
