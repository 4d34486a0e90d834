//! Protocol version negotiation and capabilities. The wire format is in `quic::hello`.

use std::{fmt, sync::Arc};

/// The oldest version of the node-to-node protocol that this release supports. The previous release
/// uses this version.
pub const MIN_PROTOCOL: u16 = 1;

/// The newest supported protocol version. Version 2 added capabilities to the handshake.
pub const MAX_PROTOCOL: u16 = 2;

/// The first protocol version whose handshake includes [`Capabilities`].
pub(crate) const PROTOCOL_WITH_CAPABILITIES: u16 = 2;

/// Maximum length of a build name in bytes, enough for a version number and a short suffix.
pub(crate) const MAX_BUILD_BYTES: usize = 32;

/// An inclusive range of supported protocol versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProtocolRange {
    /// The oldest supported version.
    pub min: u16,
    /// The newest supported version.
    pub max: u16,
}

impl ProtocolRange {
    /// The protocol versions that this release supports.
    pub const CURRENT: Self = Self { min: MIN_PROTOCOL, max: MAX_PROTOCOL };

    /// The range that contains only protocol version 1. It is assumed for peers that run the first
    /// release, because their handshake contains no version range.
    pub const V1: Self = Self { min: 1, max: 1 };

    /// Returns the newest version in both ranges, or `None` if they do not overlap.
    pub fn negotiate(self, other: Self) -> Option<u16> {
        let newest = self.max.min(other.max);
        (newest >= self.min.max(other.min)).then_some(newest)
    }
}

impl fmt::Display for ProtocolRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {}", self.min, self.max)
    }
}

/// The versions and features that a process advertises in the handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Capabilities {
    /// The supported protocol versions.
    pub protocols: ProtocolRange,
    /// Bit set of supported features. The layer above the transport defines the bits.
    pub features: u64,
    /// Random id of the process, which distinguishes two processes that claim the same node id. It
    /// is 0 if the handshake does not include one.
    pub boot_id: u64,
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
        Self { protocols: ProtocolRange::CURRENT, features, boot_id, build }
    }

    /// Returns the capabilities to assume for a peer that uses protocol version 1, whose handshake
    /// contains no capabilities.
    pub(crate) fn v1() -> Self {
        Self { protocols: ProtocolRange::V1, features: 0, boot_id: 0, build: "".into() }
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
    /// Negotiates a protocol version between the `local` and `remote` capabilities.
    pub(crate) fn negotiate(
        local: &Capabilities,
        remote: Capabilities,
    ) -> Result<Self, ProtocolMismatch> {
        let common = local.protocols.negotiate(remote.protocols);
        let mismatch = ProtocolMismatch { local: local.protocols, remote: remote.protocols };
        let protocol = common.ok_or(mismatch)?;
        let capabilities =
            if protocol < PROTOCOL_WITH_CAPABILITIES { Capabilities::v1() } else { remote };
        Ok(Self { protocol, capabilities })
    }

    /// Returns `true` if `other` comes from a different process than the connected peer. Processes
    /// are compared by their random `boot_id`. Returns `false` if either `boot_id` is unknown.
    pub(crate) fn is_other_process(&self, other: &Capabilities) -> bool {
        let (current, new) = (self.capabilities.boot_id, other.boot_id);
        current != 0 && new != 0 && current != new
    }
}

/// Two nodes have no protocol version in common, because their releases are too far apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "no protocol in common: one node supports protocol versions {local}, and the other supports \
     {remote}; first upgrade to an intermediate release that supports both"
)]
pub(crate) struct ProtocolMismatch {
    pub(crate) local: ProtocolRange,
    pub(crate) remote: ProtocolRange,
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
        assert_eq!(
            ProtocolRange::CURRENT.negotiate(ProtocolRange::V1),
            Some(1),
            "the previous release should be supported"
        );
    }

    #[test]
    fn mismatch_error_names_both_ranges() {
        let local = Capabilities { protocols: range(3, 4), ..Capabilities::new(1, 0) };
        let error = PeerInfo::negotiate(&local, Capabilities::v1()).unwrap_err().to_string();
        assert!(error.contains("3 to 4") && error.contains("1 to 1"), "{error}");
    }

    #[test]
    fn protocol_v1_exchanges_no_capabilities() {
        let pinned = Capabilities { protocols: ProtocolRange::V1, ..Capabilities::new(7, 7) };
        let info = PeerInfo::negotiate(&Capabilities::new(8, 0), pinned.clone()).unwrap();
        assert_eq!(info, PeerInfo { protocol: 1, capabilities: Capabilities::v1() });
        assert!(
            !info.is_other_process(&Capabilities::new(9, 0)),
            "protocol version 1 has no boot id, so it should never report a different process"
        );
        let info = PeerInfo::negotiate(&pinned, Capabilities::new(8, 3)).unwrap();
        assert_eq!(
            info.capabilities,
            Capabilities::v1(),
            "with protocol version 1, neither node should learn the other node's capabilities"
        );
    }

    #[test]
    fn different_boot_ids_identify_different_processes() {
        let info = PeerInfo::negotiate(&Capabilities::new(1, 0), Capabilities::new(2, 5)).unwrap();
        assert_eq!((info.protocol, info.capabilities.features), (MAX_PROTOCOL, 5));
        assert!(info.is_other_process(&Capabilities::new(3, 5)));
        assert!(!info.is_other_process(&Capabilities::new(2, 0)));
    }
}
