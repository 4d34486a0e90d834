//! The errors of a restore.

use heliograph_storage::GroupId;

use crate::{ConfigError, recovery::integrity::inspect::group_name};

/// The reason why a restore failed or is incomplete.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The backed-up cluster had features enabled that this release does not support.
    #[error(
        "the backup uses features {0:#x}, which this release does not support: use the release \
         that wrote the backup, or a newer one"
    )]
    UnsupportedFeatures(u64),
    /// The new cluster has the same id as the backed-up cluster.
    #[error(
        "the new cluster has the same id as the backed-up cluster, so nodes and clients could \
         confuse the two: create a new id and certificates with `heliograph init-tls`"
    )]
    SameCluster,
    /// The configuration does not contain the node's own address.
    #[error("the configuration has no address for this node: set `node.address`")]
    NoAddress,
    /// The new cluster's configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The node's stores already contain data.
    #[error("the data directory is not empty: restore into an empty directory")]
    NotEmpty,
    /// A group's data is missing from the backup or does not match the manifest.
    #[error("the backup is corrupt: {group}: {reason}")]
    Corrupt {
        /// The group's display name, such as `shard 3`.
        group: String,
        /// A description of the corruption.
        reason: &'static str,
    },
    /// The backup cannot be read, or the node's stores cannot be written.
    #[error("{group}")]
    Storage {
        /// The group's display name, such as `shard 3`.
        group: String,
        /// The underlying I/O error.
        source: std::io::Error,
    },
}

pub(crate) fn map_storage_error(
    group: GroupId,
) -> impl Fn(heliograph_storage::Error) -> RestoreError {
    move |error| storage_error(group, std::io::Error::other(error))
}

pub(super) fn storage_error(group: GroupId, source: std::io::Error) -> RestoreError {
    RestoreError::Storage { group: group_name(group), source }
}

pub(crate) fn corrupt_error(group: GroupId, reason: &'static str) -> RestoreError {
    RestoreError::Corrupt { group: group_name(group), reason }
}
