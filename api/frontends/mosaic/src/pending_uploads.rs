//! Limits the uploads whose chunks are on disk, but not attached to a row yet.
//!
//! The cluster charges a blob only when it is attached. Until then, this node counts the upload
//! against its network's allowance. It deletes the chunks if the upload ends early.

use std::sync::Arc;

use heliograph_cluster_api::{
    ClusterServices,
    blobs::Upload,
    entities::{EntityError, EntityId},
    storage::{StorageOwner, UploadReservation},
};
use heliograph_tasks::Supervisor;

use crate::{error::MosaicError, timeout::ClusterTimeout};

/// The uploads that are in progress on this node.
pub(crate) struct PendingUploads {
    cluster: ClusterServices,
    tasks: Supervisor,
    timeout: ClusterTimeout,
}

/// An upload in progress. Dropping it deletes its chunks, unless they may be attached to a row.
pub(crate) struct PendingUpload {
    uploads: Arc<PendingUploads>,
    reservation: UploadReservation,
    pub(crate) entity: EntityId,
    pub(crate) upload: Upload,
    /// The size of the complete blob.
    pub(crate) bytes: u64,
    /// Whether a transaction has attached the blob, or has an unknown outcome.
    pub(crate) may_be_attached: bool,
}

impl PendingUploads {
    pub(crate) fn new(
        cluster: &ClusterServices,
        tasks: &Supervisor,
        timeout: ClusterTimeout,
    ) -> Self {
        Self { cluster: cluster.clone(), tasks: tasks.clone(), timeout }
    }

    /// Starts an upload if the client's network has room for it and for its other uploads.
    pub(crate) fn start(
        self: &Arc<Self>,
        entity: &EntityId,
        bytes: u64,
    ) -> Result<PendingUpload, MosaicError> {
        let ClusterServices { entities, relay, blobs, .. } = &self.cluster;
        let owner = entities.default_owner()?.unwrap_or(StorageOwner::UNATTRIBUTED);
        let reservation =
            relay.reserve_upload(owner, bytes).or(Err(EntityError::NetworkQuotaExceeded))?;
        let (uploads, upload) = (Arc::clone(self), blobs.start_upload(entity)?);
        let entity = entity.clone();
        Ok(PendingUpload { uploads, reservation, entity, upload, bytes, may_be_attached: false })
    }
}

impl Drop for PendingUpload {
    fn drop(&mut self) {
        if self.may_be_attached {
            return;
        }
        let (bytes, reservation) = (self.bytes, std::mem::take(&mut self.reservation));
        let (uploads, entity, upload) =
            (Arc::clone(&self.uploads), self.entity.clone(), self.upload.clone());
        let abort = heliograph_server::cpu::inherit(async move {
            let deadline = uploads.timeout.deadline();
            uploads.cluster.blobs.abort_upload(&entity, &upload, bytes, deadline).await;
            drop(reservation);
        });
        self.uploads.tasks.spawn("mosaic-abort-upload", abort);
    }
}
