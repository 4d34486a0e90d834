//! The formats that releases have written.

use heliograph_cluster_api::Feature;

/// A version of everything that a cluster stores and that its nodes send to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("format {}", *self as u32)]
pub enum Format {
    /// The format of 0.3.0-rc.1. Only its backups can be read.
    One = 1,
    /// The format of 0.3.0-rc.2.
    Two = 2,
    /// The format of 0.3.0-rc.3.
    Three = 3,
}

impl Format {
    /// The format of this release.
    pub const CURRENT: Self = Self::Three;
    /// The format of the previous release, which a node writes until it knows that its cluster has
    /// finished the upgrade.
    pub const PREVIOUS: Self = Self::Two;

    /// Returns the format that the nodes write in a cluster with these enabled features.
    pub const fn of_cluster(features: u64) -> Self {
        if features & Feature::Format3.bit() == 0 { Self::Two } else { Self::Three }
    }

    /// Returns the value of the field `format` in `identity.json` and in a backup's manifest.
    ///
    /// Format 2 has the same value as format 1, and its release refuses any other.
    pub const fn marker(self) -> u32 {
        match self {
            Self::One | Self::Two => 1,
            Self::Three => 3,
        }
    }
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::SUPPORTED_FEATURES;

    use super::*;

    #[test]
    fn cluster_writes_previous_format_until_upgrade_is_finished() {
        assert_eq!(Format::of_cluster(Feature::Format2.bit()), Format::PREVIOUS);
        assert_eq!(Format::of_cluster(SUPPORTED_FEATURES), Format::CURRENT);
    }
}
