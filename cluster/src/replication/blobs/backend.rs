//! The cluster's implementation of [`BlobService`].

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    pin::pin,
    sync::Arc,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use heliograph_cluster_api::{
    blobs::{BlobError, BlobService, Upload},
    entities::EntityId,
    work::{self, MAX_CALL_TIME, Work},
};
use heliograph_storage::{BlobId, BlobKey, checksum_of, compute_root_checksum};
use heliograph_transport::BoxFuture;
use tokio::time::{Instant, timeout_at};

use super::{
    RETRY_BACKOFF,
    local::PutChunk,
    read::{BlobLocation, BlobReadError, BlobReader},
    server::{BlobServer, GetRoot, Root},
    write::{BlobWriter, ChunkWriteError, QuorumCoverage, quorum_coverage, uploaded_blob},
};
use crate::{
    machine::blobs::commit_deadline_ms,
    metadata::group_ids::group_of,
    model::{Blob, CHUNK_BYTES, ShardId, Slot, UploadedBlob, chunk_count},
    replication::membership::Membership,
    runtime::spawn_blocking,
};

/// Maximum number of chunks of one blob that are written at a time. The largest upload request of a
/// client has 5 chunks.
const MAX_CONCURRENT_CHUNKS: usize = 5;

component! {
    /// A [`BlobService`] that stores each blob on the replicas of its owner's shard.
    pub(crate) struct ClusterBlobs {
        membership: Arc<Membership>,
        server: Arc<BlobServer>,
        pub(crate) reader: Arc<BlobReader>,
        pub(crate) writer: Arc<BlobWriter>,
    }
}

impl ClusterBlobs {
    /// Returns the shard that stores the blobs of `owner`.
    fn shard(&self, owner: &EntityId) -> Result<ShardId, BlobError> {
        let topology = self.membership.topology().ok_or(BlobError::Unavailable)?;
        Ok(topology.shard_of(self.slot(owner)?))
    }

    fn slot(&self, owner: &EntityId) -> Result<Slot, BlobError> {
        let topology = self.membership.topology().ok_or(BlobError::Unavailable)?;
        Ok(topology.key_hasher().slot(&owner.key))
    }

    /// Reads a chunk for the current client, who pays for all of it.
    pub(crate) async fn read_chunk(
        &self,
        slot: Slot,
        blob: &Blob,
        index: u32,
        deadline: Instant,
    ) -> Result<Bytes, BlobReadError> {
        let rest = blob.bytes.saturating_sub(u64::from(index) * CHUNK_BYTES as u64);
        let work = Work::call(rest.min(CHUNK_BYTES as u64) as usize);
        let read = pin!(self.reader.read(BlobLocation::Owner(slot), blob, index, deadline));
        work::call(work, MAX_CALL_TIME, deadline, read).await.ok_or(BlobReadError::Unavailable)?
    }

    /// Runs one step of an upload on the shard of `owner`. Repeats the step if it fails because of
    /// a split: the new shard may have no replicas yet, and the old shard lacks the newer chunks.
    async fn upload_step<T, F: Future<Output = Result<T, BlobError>>>(
        &self,
        owner: &EntityId,
        bytes: usize,
        deadline: Instant,
        step: impl Fn(ShardId) -> F,
    ) -> Result<T, BlobError> {
        loop {
            let topology = self.membership.topology().ok_or(BlobError::Unavailable)?;
            let shard = topology.shard_of(self.slot(owner)?);
            let result =
                work::call(Work::call(bytes), MAX_CALL_TIME, deadline, pin!(step(shard))).await;
            let result = result.ok_or(BlobError::Unavailable)?;
            let is_splitting = topology.is_being_created(shard) || self.shard(owner)? != shard;
            match result {
                Err(BlobError::Unavailable | BlobError::Incomplete)
                    if is_splitting && Instant::now() + RETRY_BACKOFF < deadline =>
                {
                    tokio::time::sleep(RETRY_BACKOFF).await;
                }
                result => return result,
            }
        }
    }

    /// Encrypts a chunk and stores it on a majority. Returns the result of `inspect` for the
    /// encrypted chunk, and the replicas that have stored the chunk.
    async fn put<T: Send + 'static>(
        &self,
        shard: ShardId,
        upload: &Upload,
        (index, chunk): (u32, Bytes),
        deadline: Instant,
        inspect: fn(BlobId, u32, &[u8]) -> T,
    ) -> Result<(T, BTreeSet<u64>), BlobError> {
        let permit = timeout_at(deadline, self.writer.upload_permits.acquire()).await;
        let _permit = permit.ok().and_then(Result::ok).ok_or(BlobError::Unavailable)?;
        let key = BlobKey::new(upload.key);
        let (group, blob) = (group_of(shard), BlobId(upload.id));
        let (inspected, chunk) = spawn_blocking(move || {
            let chunk = key.encrypt(index, &chunk);
            (inspect(blob, index, &chunk), Bytes::from(chunk))
        })
        .await;
        let put = PutChunk { group, blob, index, chunk };
        let lease_seems_valid =
            commit_deadline_ms(blob) >= self.writer.shard_time.shard_time_ms(shard);
        match self.writer.replicate_chunk(shard, put, deadline).await {
            Ok(replicas) => Ok((inspected, replicas)),
            // The replicas rejected the upload as expired, because this node underestimated the
            // time on the shard's clock when it set the upload's deadline. The estimate is now
            // corrected, so the client can start a new upload.
            Err(ChunkWriteError::ClockBehind) if lease_seems_valid => Err(BlobError::Unavailable),
            Err(ChunkWriteError::ClockBehind) => Err(BlobError::Gone),
            Err(ChunkWriteError::NoSpace) => Err(BlobError::NoSpace),
            Err(ChunkWriteError::NoQuorum) => Err(BlobError::Unavailable),
        }
    }

    /// Writes all chunks of a blob concurrently. If the same majority has stored every chunk, no
    /// further request is needed to finish the upload.
    async fn put_all(
        &self,
        shard: ShardId,
        upload: &Upload,
        content: Bytes,
        deadline: Instant,
    ) -> Result<UploadedBlob, BlobError> {
        let bytes = content.len() as u64;
        let put = |index: u32| {
            let offset = index as usize * CHUNK_BYTES;
            let chunk = content.slice(offset..content.len().min(offset + CHUNK_BYTES));
            self.put(shard, upload, (index, chunk), deadline, checksum_of)
        };
        let puts = stream::iter(0..chunk_count(bytes)).map(put).buffered(MAX_CONCURRENT_CHUNKS);
        let (checksums, stored_on): (Vec<_>, Vec<_>) = puts.try_collect().await?;
        let replicas = stored_on.into_iter().reduce(|all, next| &all & &next).unwrap_or_default();
        let topology = self.membership.topology().ok_or(BlobError::Unavailable)?;
        let placement = topology.placement(shard).ok_or(BlobError::Unavailable)?;
        if quorum_coverage(placement, &replicas) != QuorumCoverage::Full {
            return self.complete_upload(shard, upload, bytes, deadline).await;
        }
        let blob = Blob { id: upload.id, key: upload.key, bytes };
        Ok(uploaded_blob(blob, compute_root_checksum(checksums), replicas, &topology, shard))
    }

    /// Finishes the upload of a blob. Makes every replica fetch the chunks that it lacks, and waits
    /// until a majority reports the same checksum for the whole blob.
    async fn complete_upload(
        &self,
        shard: ShardId,
        upload: &Upload,
        bytes: u64,
        deadline: Instant,
    ) -> Result<UploadedBlob, BlobError> {
        let topology = self.membership.topology().ok_or(BlobError::Unavailable)?;
        let placement = topology.placement(shard).ok_or(BlobError::Unavailable)?;
        let (group, blob) = (group_of(shard), BlobId(upload.id));
        let request = GetRoot { group, blob, chunk_count: chunk_count(bytes) };
        let mut responses = self.server.broadcast(&*self.server, group, &request, deadline);
        let mut roots: BTreeMap<[u8; 32], BTreeSet<u64>> = BTreeMap::new();
        let mut failure = BlobError::Unavailable;
        while let Ok(Some(response)) = timeout_at(deadline, responses.next()).await {
            match response {
                Some(Root { replica, root: Some(root) }) => {
                    roots.entry(root).or_default().insert(replica);
                }
                Some(Root { root: None, .. }) => failure = BlobError::Incomplete,
                None => {}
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
        let blob = Blob { id: upload.id, key: upload.key, bytes };
        Ok(uploaded_blob(blob, root, replicas, &topology, shard))
    }
}

impl BlobService for ClusterBlobs {
    fn start_upload(&self, owner: &EntityId) -> Result<Upload, BlobError> {
        let (id, key) = self.writer.generate_id_and_key(self.shard(owner)?, Blob::UPLOAD_LEASE);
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
            let put =
                |shard| self.put(shard, upload, (index, chunk.clone()), deadline, |_, _, _| ());
            self.upload_step(owner, chunk.len(), deadline, put).await.map(drop)
        })
    }

    fn finish_upload<'a>(
        &'a self,
        owner: &'a EntityId,
        upload: &'a Upload,
        bytes: u64,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<UploadedBlob, BlobError>> {
        let complete = move |shard| self.complete_upload(shard, upload, bytes, deadline);
        Box::pin(self.upload_step(owner, 0, deadline, complete))
    }

    fn write_blob<'a>(
        &'a self,
        owner: &'a EntityId,
        upload: &'a Upload,
        content: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<UploadedBlob, BlobError>> {
        let bytes = content.len();
        let put_all = move |shard| self.put_all(shard, upload, content.clone(), deadline);
        Box::pin(self.upload_step(owner, bytes, deadline, put_all))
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
            work::charge(Work::call(0));
            self.server
                .abort(group_of(shard), (BlobId(upload.id), chunk_count(bytes)), deadline)
                .await;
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
            match self.read_chunk(self.slot(owner)?, blob, index, deadline).await {
                // Limit the range to the chunk's real length, which can be less than the size that
                // the uploader declared.
                Ok(chunk) => {
                    let part = &chunk[part.start.min(chunk.len())..part.end.min(chunk.len())];
                    // A slice would keep the whole chunk in memory while a client is slow to read.
                    Ok(if part.len() < chunk.len() { Bytes::copy_from_slice(part) } else { chunk })
                }
                Err(BlobReadError::NotFound) => Err(BlobError::Gone),
                Err(BlobReadError::WrittenOff) => Err(BlobError::Lost),
                Err(BlobReadError::Lost | BlobReadError::Unavailable) => {
                    Err(BlobError::Unavailable)
                }
            }
        })
    }
}
