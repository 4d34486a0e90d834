//! The stores that a node runs on.

use std::sync::Arc;

use heliograph_storage::{BlobStore, Keyring, LogStore, SnapshotStore, StateStore, StoreHealth};

/// The storage backends of a node.
#[derive(Clone, derive_more::Debug)]
#[debug("Stores")]
pub struct Stores {
    /// The Raft log of all groups.
    pub log: Arc<dyn LogStore>,
    /// The state store, which holds the rows of all groups.
    pub state: Arc<dyn StateStore>,
    /// The snapshot files of all groups.
    pub snapshots: Arc<SnapshotStore>,
    /// The blob chunks of all groups.
    pub blobs: Arc<dyn BlobStore>,
    /// The encryption keys for the log, state and snapshot stores.
    pub keys: Keyring,
}

impl Stores {
    /// Returns the error of the first store that has stopped accepting writes, or `None` if all
    /// stores are healthy.
    pub(crate) fn failure(&self) -> Option<Arc<str>> {
        let healths =
            [self.log.health(), self.state.health(), self.snapshots.health(), self.blobs.health()];
        healths.into_iter().find_map(|health| match health {
            StoreHealth::Healthy => None,
            StoreHealth::FailSafe(error) => Some(error.to_string().into()),
        })
    }
}
