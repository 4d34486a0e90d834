//! The last applied log id and membership of a group.

use std::io;

use bytes::Bytes;
use openraft::{EmptyNode, Membership};
use serde::{Deserialize, Serialize};

use super::types::{LogId, SnapshotMeta, StoredMembership};

/// The last applied log id and membership, as stored in checkpoints and snapshots.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct AppliedState {
    pub(crate) log_id: Option<LogId>,
    pub(crate) membership: StoredMembership,
}

impl AppliedState {
    pub(crate) fn encode(&self) -> Bytes {
        rmp_serde::to_vec(self).expect("serializing plain data to memory cannot fail").into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> io::Result<Self> {
        rmp_serde::from_slice(bytes).map_err(io::Error::other)
    }

    /// Creates the `AppliedState` of a group that is restored from a backup. `log_id` is the last
    /// applied entry, and `membership` counts as committed at that entry.
    pub(crate) fn with_membership(log_id: LogId, membership: Membership<u64, EmptyNode>) -> Self {
        let membership = StoredMembership::new(Some(log_id), membership);
        Self { log_id: Some(log_id), membership }
    }

    pub(crate) fn index(&self) -> u64 {
        self.log_id.map_or(0, |log_id| log_id.index)
    }

    /// Returns the index of the first entry that is not applied. A log starts at index 0.
    pub(crate) fn next_index(&self) -> u64 {
        self.log_id.map_or(0, |log_id| log_id.index + 1)
    }

    pub(crate) fn snapshot_meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.log_id, last_membership: self.membership.clone() }
    }
}
