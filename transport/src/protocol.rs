//! What processes of different releases say of themselves in the handshake, and what two of them
//! agree on. Pure; the bytes are in `quic::hello`.

use std::{fmt, sync::Arc};

/// The oldest protocol this release speaks: its predecessor's.
pub const MIN_PROTOCOL: u16 = 1;

/// The newest protocol this release speaks. 1: the first. 2: a handshake with announcements.
pub const MAX_PROTOCOL: u16 = 2;

/// The protocol from which on a handshake carries an [`Capabilities`].
pub(crate) const PROTOCOL_WITH_CAPABILITIES: u16 = 2;

/// The longest name of a build, in bytes. 32: a version, and a word behind it.
pub(crate) const MAX_BUILD_BYTES: usize = 32;

/// The protocols a process speaks, from the oldest to the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProtocolRange {
    /// The oldest.
    pub min: u16,
    /// The newest.
    pub max: u16,
}

impl ProtocolRange {
    /// What this release speaks.
    pub const CURRENT: Self = Self { min: MIN_PROTOCOL, max: MAX_PROTOCOL };

    /// What the first release speaks, whose handshake does not say it.
    pub const V1: Self = Self { min: 1, max: 1 };

    /// The newest protocol that both speak.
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

/// What a process says of itself in the handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Capabilities {
    /// The protocols it speaks.
    pub protocols: ProtocolRange,
    /// What it knows beyond them, a bit each. The layer above says what the bits mean.
    pub features: u64,
    /// A random number of this process: two processes that claim one identity are told apart by it.
    /// 0 where the handshake does not say it.
    pub boot_id: u64,
    /// The build's version, for people. Printable ASCII, at most 32 bytes; more is cut off.
    pub build: Arc<str>,
}

impl Capabilities {
    /// What a process of this release says that has drawn `boot` and knows `features`.
    pub fn new(boot_id: u64, features: u64) -> Self {
        let build = env!("CARGO_PKG_VERSION").into();
        Self { protocols: ProtocolRange::CURRENT, features, boot_id, build }
    }

    /// What a process of the first release would say.
    pub(crate) fn v1() -> Self {
        Self { protocols: ProtocolRange::V1, features: 0, boot_id: 0, build: "".into() }
    }

    /// The build's name as it goes over the wire.
    pub(crate) fn build_bytes(&self) -> &[u8] {
        let bytes = self.build.as_bytes();
        &bytes[..bytes.len().min(MAX_BUILD_BYTES)]
    }
}

/// What is known of a connected peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerInfo {
    /// The protocol both sides agreed on.
    pub protocol: u16,
    /// What the peer said of itself.
    pub capabilities: Capabilities,
}

impl PeerInfo {
    /// What a process that announces `ours` knows of one that announces `theirs`.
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

    /// Whether a process that announces `newcomer` under the same identity is another one.
    pub(crate) fn is_other_process(&self, other: &Capabilities) -> bool {
        let (current, new) = (self.capabilities.boot_id, other.boot_id);
        current != 0 && new != 0 && current != new
    }
}

/// Two processes speak no protocol in common: their releases are not neighbours.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "no protocol in common: one side speaks {local}, the other {remote}; \
     upgrade by way of a release that speaks both"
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
            "the release before"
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
        assert!(!info.is_other_process(&Capabilities::new(9, 0)), "it cannot be told");
        let info = PeerInfo::negotiate(&pinned, Capabilities::new(8, 3)).unwrap();
        assert_eq!(info.capabilities, Capabilities::v1(), "nor has it heard anything");
    }

    #[test]
    fn different_boot_ids_identify_different_processes() {
        let info = PeerInfo::negotiate(&Capabilities::new(1, 0), Capabilities::new(2, 5)).unwrap();
        assert_eq!((info.protocol, info.capabilities.features), (MAX_PROTOCOL, 5));
        assert!(info.is_other_process(&Capabilities::new(3, 5)));
        assert!(!info.is_other_process(&Capabilities::new(2, 0)));
    }
}
