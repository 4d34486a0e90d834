//! Protocol version negotiation and capabilities. The wire format is in `quic::hello`.

use std::sync::Arc;

use crate::close_code::CloseCode;

/// The oldest version of the node-to-node protocol that this release supports.
pub const MIN_PROTOCOL: u16 = 2;

/// The newest supported protocol version.
pub const MAX_PROTOCOL: u16 = 2;

/// Maximum length of a build name in bytes, enough for a version number and a short suffix.
pub(crate) const MAX_BUILD_BYTES: usize = 32;

/// An inclusive range of supported protocol versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{min} to {max}")]
pub struct ProtocolRange {
    /// The oldest supported version.
    pub min: u16,
    /// The newest supported version.
    pub max: u16,
}

impl ProtocolRange {
    /// The protocol versions that this release supports.
    pub const CURRENT: Self = Self { min: MIN_PROTOCOL, max: MAX_PROTOCOL };

    /// Returns the newest version in both ranges, or `None` if they do not overlap.
    pub fn negotiate(self, other: Self) -> Option<u16> {
        let newest = self.max.min(other.max);
        (newest >= self.min.max(other.min)).then_some(newest)
    }
}

/// The versions and features that a process advertises in the handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Capabilities {
    /// The supported protocol versions.
    pub protocols: ProtocolRange,
    /// Bit set of supported features. The layer above the transport defines the bits.
    pub features: u64,
    /// Random id of the process, which distinguishes two processes that claim the same node id.
    pub boot_id: u64,
    /// The recovery generation of the node's data. Nodes with different values do not connect.
    pub generation: u32,
    /// Human-readable version of the node's software, in printable ASCII. The handshake carries
    /// only the first 32 bytes.
    pub build: Arc<str>,
}

impl Capabilities {
    /// Returns the capabilities that a process of this release advertises to peers. `boot_id` is a
    /// random number that identifies the process, and `features` is the bit set of features that it
    /// supports.
    pub fn new(boot_id: u64, features: u64) -> Self {
        let build = env!("CARGO_PKG_VERSION").into();
        Self { protocols: ProtocolRange::CURRENT, features, boot_id, generation: 0, build }
    }

    /// Returns the software version (`build`) as bytes, shortened to the maximum length that the
    /// handshake allows.
    pub(crate) fn build_bytes(&self) -> &[u8] {
        let bytes = self.build.as_bytes();
        &bytes[..bytes.len().min(MAX_BUILD_BYTES)]
    }
}

/// The protocol version and capabilities of a connected peer, as determined by the handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerInfo {
    /// The negotiated protocol version.
    pub protocol: u16,
    /// The capabilities that the peer advertised.
    pub capabilities: Capabilities,
}

impl PeerInfo {
    /// Negotiates a protocol version between the `local` and `remote` capabilities, and checks
    /// that their recovery generations are equal.
    pub(crate) fn negotiate(local: &Capabilities, remote: Capabilities) -> Result<Self, Mismatch> {
        if local.generation != remote.generation {
            return Err(Mismatch::Generation(local.generation, remote.generation));
        }
        let common = local.protocols.negotiate(remote.protocols);
        let mismatch = Mismatch::Protocol(local.protocols, remote.protocols);
        let protocol = common.ok_or(mismatch)?;
        Ok(Self { protocol, capabilities: remote })
    }

    /// Returns `true` if `other` comes from a different process than the connected peer. Processes
    /// are compared by their random `boot_id`.
    pub(crate) fn is_other_process(&self, other: &Capabilities) -> bool {
        self.capabilities.boot_id != other.boot_id
    }
}

/// The reason why two nodes must not connect, with the local and the remote value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Mismatch {
    /// The releases of the nodes are too far apart.
    #[error(
        "no protocol in common: one node supports protocol versions {0}, and the other supports \
         {1}; first upgrade to an intermediate release that supports both"
    )]
    Protocol(ProtocolRange, ProtocolRange),
    /// Only one of the nodes has the data of the latest quorum recovery.
    #[error(
        "the nodes have recovery generations {0} and {1}: unless it is just joining, the node \
         with the lower one missed a quorum recovery; stop it, and see docs/guides/lost-quorum.md"
    )]
    Generation(u32, u32),
}

impl Mismatch {
    pub(crate) fn close_code(self) -> CloseCode {
        match self {
            Self::Protocol(..) => CloseCode::NoCommonProtocol,
            Self::Generation(..) => CloseCode::GenerationMismatch,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(min: u16, max: u16) -> ProtocolRange {
        ProtocolRange { min, max }
    }

    #[test]
    fn negotiation_picks_newest_common_protocol() {
        for (a, b, expected) in [
            (range(1, 2), range(1, 1), Some(1)),
            (range(1, 2), range(1, 2), Some(2)),
            (range(1, 2), range(2, 9), Some(2)),
            (range(2, 3), range(1, 1), None),
            (range(3, 4), range(1, 2), None),
        ] {
            assert_eq!((a.negotiate(b), b.negotiate(a)), (expected, expected), "{a} and {b}");
        }
    }

    #[test]
    fn mismatch_error_names_both_ranges() {
        let local = Capabilities { protocols: range(3, 4), ..Capabilities::new(1, 0) };
        let error = PeerInfo::negotiate(&local, Capabilities::new(2, 0)).unwrap_err().to_string();
        assert!(error.contains("3 to 4") && error.contains("2 to 2"), "{error}");
    }

    #[test]
    fn different_boot_ids_identify_different_processes() {
        let info = PeerInfo::negotiate(&Capabilities::new(1, 0), Capabilities::new(2, 5)).unwrap();
        assert_eq!((info.protocol, info.capabilities.features), (MAX_PROTOCOL, 5));
        assert!(info.is_other_process(&Capabilities::new(3, 5)));
        assert!(!info.is_other_process(&Capabilities::new(2, 0)));
    }
}
