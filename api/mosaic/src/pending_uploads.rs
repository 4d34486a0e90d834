//! Limits the uploads whose chunks are on disk, but not attached to a row yet.
//!
//! The cluster charges a blob only when it is attached. Until then, this node counts the upload
//! against its network's allowance. It deletes the chunks if the upload ends early.

use std::{collections::BTreeMap, sync::Arc};

use heliograph_cluster_api::{
    Cluster,
    blobs::Upload,
    entities::{EntityError, EntityId},
    storage::{NetworkId, StorageOwner},
};
use heliograph_tasks::Supervisor;
use parking_lot::Mutex;

use crate::{error::MosaicError, timeout::ClusterTimeout};

/// The uploads that are in progress on this node.
pub(crate) struct PendingUploads {
    cluster: Cluster,
    tasks: Supervisor,
    timeout: ClusterTimeout,
    /// The total size of each network's uploads. Only networks with an upload have an entry.
    bytes: Mutex<BTreeMap<NetworkId, u64>>,
}

/// An upload in progress. Dropping it deletes its chunks, unless they may be attached to a row.
pub(crate) struct PendingUpload {
    uploads: Arc<PendingUploads>,
    network: NetworkId,
    pub(crate) entity: EntityId,
    pub(crate) upload: Upload,
    /// The size of the complete blob.
    pub(crate) bytes: u64,
    /// Whether a transaction has attached the blob, or has an unknown outcome.
    pub(crate) may_be_attached: bool,
}

impl PendingUploads {
    pub(crate) fn new(cluster: &Cluster, tasks: &Supervisor, timeout: ClusterTimeout) -> Self {
        Self { cluster: cluster.clone(), tasks: tasks.clone(), timeout, bytes: Mutex::default() }
    }

    /// Starts an upload if the client's network has room for it and for its other uploads.
    pub(crate) fn start(
        self: &Arc<Self>,
        entity: &EntityId,
        bytes: u64,
    ) -> Result<PendingUpload, MosaicError> {
        let Cluster { entities, relay, blobs, .. } = &self.cluster;
        let owner = entities.default_owner()?.unwrap_or(StorageOwner::UNATTRIBUTED);
        let (network, mut pending) = (owner.network, self.bytes.lock());
        let total = pending.get(&network).unwrap_or(&0) + bytes;
        relay.check_storage(owner, total).or(Err(EntityError::NetworkQuotaExceeded))?;
        let (uploads, upload) = (Arc::clone(self), blobs.start_upload(entity)?);
        pending.insert(network, total);
        let entity = entity.clone();
        Ok(PendingUpload { uploads, network, entity, upload, bytes, may_be_attached: false })
    }

    fn release(&self, network: NetworkId, bytes: u64) {
        let mut pending = self.bytes.lock();
        if let Some(total) = pending.remove(&network).filter(|total| *total > bytes) {
            pending.insert(network, total - bytes);
        }
    }
}

impl Drop for PendingUpload {
    fn drop(&mut self) {
        let Self { network, bytes, .. } = *self;
        if self.may_be_attached {
            return self.uploads.release(network, bytes);
        }
        let (uploads, entity, upload) =
            (Arc::clone(&self.uploads), self.entity.clone(), self.upload.clone());
        self.uploads.tasks.spawn("mosaic-abort-upload", async move {
            let deadline = uploads.timeout.deadline();
            uploads.cluster.blobs.abort_upload(&entity, &upload, bytes, deadline).await;
            uploads.release(network, bytes);
        });
    }
}
