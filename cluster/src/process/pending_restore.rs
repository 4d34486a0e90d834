//! The marker of restored data that no cluster uses yet.
//!
//! A restore writes the marker to the log store. While the marker exists, the node starts no Raft
//! group, so its disk holds nothing but a copy of the backup.

use heliograph_storage::{Error, LogStore};
use heliograph_transport::NodeId;
use serde::{Deserialize, Serialize};

use crate::{metadata::group_ids::PENDING_RESTORE_GROUP, runtime::write_durably};

/// A restore whose cluster has not started yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingRestore {
    /// A hash of the backup's id.
    pub(crate) backup: u64,
    /// The other nodes of the new cluster and their addresses, if the configuration listed them.
    pub(crate) others: Vec<(NodeId, String)>,
}

impl PendingRestore {
    pub(crate) fn load(log: &dyn LogStore) -> Option<Self> {
        rmp_serde::from_slice(&log.group(PENDING_RESTORE_GROUP).vote?).ok()
    }

    pub(crate) async fn save(&self, log: &dyn LogStore) -> Result<(), Error> {
        let bytes = rmp_serde::to_vec(self).expect("encoding plain data into memory cannot fail");
        write_durably(log, |log, done| log.save_vote(PENDING_RESTORE_GROUP, bytes.into(), done))
            .await
    }

    pub(crate) async fn delete(log: &dyn LogStore) -> Result<(), Error> {
        write_durably(log, |log, done| log.drop_group(PENDING_RESTORE_GROUP, done)).await
    }
}
