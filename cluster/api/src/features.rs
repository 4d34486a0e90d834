//! Feature flags for rolling upgrades.
//!
//! Each [`Feature`] is a bit that nodes announce in their handshake. A feature can be enabled only
//! after every member announces it, and it then stays enabled permanently.

/// A format or behavior that nodes of an earlier release do not support. Bits are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// The format of 0.3.0-rc.2, which every cluster has enabled.
    Format2 = 0,
    /// The format of 0.3.0-rc.3. Without this feature, nodes write and send only format 2, so that
    /// the operator can go back to 0.3.0-rc.2.
    Format3 = 1,
}

impl Feature {
    /// Returns the feature's bit in a feature mask.
    pub const fn bit(self) -> u64 {
        1 << self as u32
    }
}

/// The mask of all features that this release supports and announces to its peers.
pub const SUPPORTED_FEATURES: u64 = Feature::Format2.bit() | Feature::Format3.bit();
