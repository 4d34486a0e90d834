//! The cluster's implementation of [`BlobService`].

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use heliograph_cluster_api::{
    blobs::{BlobError, BlobService, Upload},
    entities::EntityId,
};
use heliograph_storage::{BlobId, BlobKey};
use heliograph_transport::BoxFuture;
use tokio::time::{Instant, timeout_at};

use super::{
    read::{BlobReadError, read},
    replica_nodes,
    shard_time::shard_time_ms,
    wire::{BlobCall, BlobRequest, BlobResponse},
    write::{
        ChunkWriteError, QuorumCoverage, generate_id_and_key, quorum_coverage, replicate_chunk,
    },
};
use crate::{
    machine::blobs::commit_deadline_ms,
    metadata::{features::Feature, group_ids::group_of},
    model::{Blob, CHUNK_BYTES, ShardId, UploadedBlob, chunk_count},
    node::context::Context,
    raft::spawn_blocking,
};

/// Maximum duration of an upload: one day.
const UPLOAD_TTL: Duration = Blob::UPLOAD_LEASE;

/// A [`BlobService`] that stores each blob on the replicas of its owner's shard.
pub(crate) struct ClusterBlobs(pub(crate) Arc<Context>);

impl ClusterBlobs {
    /// Returns the shard of the owning entity. Fails until the blob feature is enabled in the
    /// cluster.
    fn shard(&self, owner: &EntityId) -> Result<ShardId, BlobError> {
        let topology = self.0.topology().filter(|topology| topology.has_feature(Feature::Blobs));
        let topology = topology.ok_or(BlobError::Unavailable)?;
        Ok(topology.shard_of(topology.key_hasher().slot(&owner.key)))
    }

    async fn put(
        &self,
        shard: ShardId,
        upload: &Upload,
        index: u32,
        chunk: Bytes,
        deadline: Instant,
    ) -> Result<(), BlobError> {
        let permit = timeout_at(deadline, self.0.blob_repairer.upload_permits.acquire()).await;
        let _permit = permit.ok().and_then(Result::ok).ok_or(BlobError::Unavailable)?;
        let key = BlobKey::new(upload.key);
        let chunk = spawn_blocking(move || Bytes::from(key.encrypt(index, &chunk))).await;
        let (group, blob) = (group_of(shard), BlobId(upload.id));
        let put = BlobRequest::Put { group, blob, index, chunk };
        let lease_seems_valid = commit_deadline_ms(blob) >= shard_time_ms(&self.0, shard);
        match replicate_chunk(&self.0, shard, put, deadline).await {
            Ok(_) => Ok(()),
            // The node had misjudged the shard's time and now knows it, so a new upload succeeds.
            Err(ChunkWriteError::ClockBehind) if lease_seems_valid => Err(BlobError::Unavailable),
            Err(ChunkWriteError::ClockBehind) => Err(BlobError::Gone),
            Err(ChunkWriteError::NoSpace) => Err(BlobError::NoSpace),
            Err(ChunkWriteError::NoQuorum) => Err(BlobError::Unavailable),
        }
    }

    /// Makes every replica fetch the upload's missing chunks, and waits until a majority reports
    /// the same root checksum.
    async fn complete_upload(
        &self,
        shard: ShardId,
        upload: &Upload,
        bytes: u64,
        deadline: Instant,
    ) -> Result<UploadedBlob, BlobError> {
        let topology = self.0.topology().ok_or(BlobError::Unavailable)?;
        let placement = topology.placement(shard).ok_or(BlobError::Unavailable)?;
        let (group, blob) = (group_of(shard), BlobId(upload.id));
        let request = BlobRequest::GetRoot {
            group,
            blob,
            chunk_count: chunk_count(bytes),
            fetch_missing: true,
        };
        let call = BlobCall::new(request);
        let nodes = replica_nodes(&self.0, group).into_iter();
        let mut responses: FuturesUnordered<_> =
            nodes.map(|node| call.send(&self.0, node, deadline)).collect();
        let mut roots: BTreeMap<Bytes, BTreeSet<u64>> = BTreeMap::new();
        let mut failure = BlobError::Unavailable;
        while let Ok(Some(response)) = timeout_at(deadline, responses.next()).await {
            match response {
                Some(BlobResponse::Root { replica, root: Some(root) }) => {
                    roots.entry(root).or_default().insert(replica);
                }
                Some(BlobResponse::Root { root: None, .. }) => failure = BlobError::Incomplete,
                _ => {}
            }
            if roots
                .values()
                .any(|replicas| quorum_coverage(placement, replicas) == QuorumCoverage::Full)
            {
                break;
            }
        }
        if roots.len() > 1 {
            failure = BlobError::Incomplete;
        }
        let majority = roots
            .into_iter()
            .find(|(_, replicas)| quorum_coverage(placement, replicas) != QuorumCoverage::None);
        let (root, replicas) = majority.ok_or(failure)?;
        let root = root[..].try_into().map_err(|_| BlobError::Unavailable)?;
        let blob = Blob { id: upload.id, key: upload.key, bytes };
        Ok(UploadedBlob {
            blob,
            root,
            replicas: replicas.into_iter().collect(),
            from_new_device: false,
        })
    }
}

impl BlobService for ClusterBlobs {
    fn start_upload(&self, owner: &EntityId) -> Result<Upload, BlobError> {
        let (id, key) = generate_id_and_key(&self.0, self.shard(owner)?, UPLOAD_TTL);
        Ok(Upload { id: id.0, key })
    }

    fn write_chunk<'a>(
        &'a self,
        owner: &'a EntityId,
        upload: &'a Upload,
        index: u32,
        chunk: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<(), BlobError>> {
        Box::pin(async move {
            if chunk.len() > CHUNK_BYTES {
                return Err(BlobError::TooLarge);
            }
            self.put(self.shard(owner)?, upload, index, chunk, deadline).await
        })
    }

    fn finish_upload<'a>(
        &'a self,
        owner: &'a EntityId,
        upload: &'a Upload,
        bytes: u64,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<UploadedBlob, BlobError>> {
        Box::pin(
            async move { self.complete_upload(self.shard(owner)?, upload, bytes, deadline).await },
        )
    }

    fn abort_upload<'a>(
        &'a self,
        owner: &'a EntityId,
        upload: &'a Upload,
        bytes: u64,
        deadline: Instant,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let Ok(shard) = self.shard(owner) else { return };
            let (group, blob) = (group_of(shard), BlobId(upload.id));
            let call =
                BlobCall::new(BlobRequest::Abort { group, blob, chunk_count: chunk_count(bytes) });
            let nodes = replica_nodes(&self.0, group).into_iter();
            join_all(nodes.map(|node| call.send(&self.0, node, deadline))).await;
        })
    }

    fn read<'a>(
        &'a self,
        owner: &'a EntityId,
        blob: &'a Blob,
        range: Range<u64>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, BlobError>> {
        Box::pin(async move {
            let Some((index, part)) = blob.locate(&range) else { return Ok(Bytes::new()) };
            match read(&self.0, self.shard(owner)?, blob, index, deadline).await {
                // A chunk may be shorter than the size that the uploader declared.
                Ok(chunk) => {
                    Ok(chunk.slice(part.start.min(chunk.len())..part.end.min(chunk.len())))
                }
                Err(BlobReadError::NotFound) => Err(BlobError::Gone),
                Err(BlobReadError::Lost | BlobReadError::WrittenOff) => Err(BlobError::Lost),
                Err(BlobReadError::Unavailable) => Err(BlobError::Unavailable),
            }
        })
    }
}
