//! Feature flags for rolling upgrades.
//!
//! Each [`Feature`] is a bit that nodes announce in their handshake. A feature can be enabled only
//! after every member announces it, and it then stays enabled permanently.

/// A format or behavior that nodes of an earlier release do not support. Bits are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// A feature without any effect. Tests leave it out to imitate an earlier release.
    Synthetic = 0,
}

impl Feature {
    /// Returns the feature's bit in a feature mask.
    pub const fn bit(self) -> u64 {
        1 << self as u32
    }
}

/// The mask of all features that this release supports and announces to its peers.
pub const SUPPORTED_FEATURES: u64 = Feature::Synthetic.bit();
