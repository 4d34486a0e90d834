//! Reads, writes and deletes the blob files of this node's replicas.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use heliograph_storage::{BlobId, Checksum, GroupId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedRwLockReadGuard, Semaphore};

use super::{deleted::DeletedBlobs, pending_writes::PendingWrites};
use crate::{
    health::{NodeHealth, disk_space::WriteKind},
    machine::{
        BlobRow, Ownership, ReleasedBlob,
        blobs::{self, commit_deadline_ms, has_tombstone, is_referenced, list_blobs, next_id},
    },
    metadata::group_ids::METADATA_GROUP,
    replication::{raft::RaftGroup, replicas::Replicas},
    rpc::{Call, Request},
    runtime::spawn_blocking,
    telemetry::metrics,
};

/// Maximum number of chunks read from or written to disk at a time. Each needs 1 MiB and a file
/// descriptor.
const MAX_CONCURRENT_DISK_OPS: usize = 16;

/// Number of chunks that the garbage collection checks in one step, which takes about 1 ms.
const GC_STEP_CHUNKS: usize = 256;
/// Pause between two steps of the garbage collection, during which log entries can be applied.
const GC_STEP_PAUSE: Duration = Duration::from_millis(10);

/// Identifies a local replica by its Raft group and its incarnation, a number that increases each
/// time the replica is re-seeded.
pub(super) type ReplicaKey = (GroupId, u32);

/// Keeps a replica from being deleted while its chunk files change.
type BlobGuard = OwnedRwLockReadGuard<bool>;

/// Stores one encrypted chunk of an upload. A node rejects the request if its replica is not
/// running or its disk fails.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct PutChunk {
    pub(crate) group: GroupId,
    pub(crate) blob: BlobId,
    pub(crate) index: u32,
    pub(crate) chunk: Bytes,
}

/// The response to [`PutChunk`].
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum PutResult {
    /// The chunk is on the disk of the replica with the Raft id `replica`.
    Stored { replica: u64 },
    /// The node has too little disk space for blobs.
    NoSpace,
    /// The deadline for uploading the blob has passed. `now_ms` is the current shard time.
    LeaseExpired { now_ms: u64 },
}

impl Request for PutChunk {
    const NAME: &str = "PutChunk";
    type Handler = LocalBlobs;
    type Response = PutResult;

    async fn handle(self, local: &LocalBlobs, _: Call) -> Option<PutResult> {
        let Self { group, blob, index, chunk } = self;
        let replica = local.replicas.group(group)?;
        let now_ms = replica.state.time_ms();
        if commit_deadline_ms(blob) < now_ms {
            return Some(PutResult::LeaseExpired { now_ms });
        }
        let space = &local.health.disk.space;
        let Some(reservation) = space.reserve(WriteKind::Bulk, chunk.len() as u64) else {
            return Some(PutResult::NoSpace);
        };
        // Record the write before the first `.await`, so that the peer's next request sees it.
        let pending_write = local.pending_writes.start(blob);
        let permit = Arc::clone(&local.disk_permits).acquire_owned().await.ok()?;
        let blob_guard = replica.state.blob_lock().await?;
        let store = Arc::clone(&local.replicas.stores.blobs);
        let deleted = Arc::clone(&local.deleted);
        let result = spawn_blocking(move || {
            // The write continues if the caller stops waiting for it.
            let _guards = (pending_write, reservation, permit, blob_guard);
            deleted.put_unless_deleted(&*store, (group, blob, index), &chunk)
        })
        .await;
        if result.as_ref().is_err_and(heliograph_storage::Error::is_out_of_space) {
            space.record_refusal();
            return Some(PutResult::NoSpace);
        }
        // The blob store reports write failures through its health status, so the error is not
        // logged here.
        result.ok()?.then(|| PutResult::Stored { replica: *replica.raft.node_id() })
    }

    fn content_bytes(&self) -> usize {
        self.chunk.len()
    }
}

/// Reads one chunk of a blob. A node rejects the request if its replica is not running, or if the
/// chunk may exist but cannot be read now.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct GetChunk {
    pub(crate) group: GroupId,
    pub(crate) blob: BlobId,
    pub(crate) index: u32,
}

/// The response to [`GetChunk`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum ChunkResult {
    /// The requested chunk, still encrypted.
    Chunk(Bytes),
    /// The replica does not have the chunk, and the shard has no record of the blob.
    NotFound,
    /// The shard still references the blob, but the chunk's file does not exist on this replica.
    FileMissing,
    /// The replica has no copy, and an operator has accepted the loss of the blob.
    WrittenOff,
    /// Replaces `NotFound` in a shard that took part in a split. The blob may still exist in
    /// another shard, unless its owner is in one of these slots.
    NotFoundIn(Range<u16>),
}

impl Request for GetChunk {
    const NAME: &str = "GetChunk";
    type Handler = LocalBlobs;
    type Response = ChunkResult;

    async fn handle(self, local: &LocalBlobs, _: Call) -> Option<ChunkResult> {
        let replica = local.replicas.group(self.group)?;
        local.read_local_chunk(&replica, (self.blob, self.index)).await
    }

    fn response_bytes(response: &ChunkResult) -> usize {
        if let ChunkResult::Chunk(chunk) = response { chunk.len() } else { 0 }
    }
}

/// The result of scrubbing one chunk.
pub(crate) struct ChunkScrubResult {
    /// The number of bytes read.
    pub(crate) bytes: u64,
    /// Whether the chunk was corrupt or missing.
    pub(crate) is_corrupt: bool,
    /// The blob id and the chunk index of the next chunk to verify.
    pub(crate) next: (BlobId, u32),
}

component! {
    /// The blob files on this node's disk.
    pub(crate) struct LocalBlobs {
        replicas: Arc<Replicas>,
        health: Arc<NodeHealth>,
    } state {
        /// Limits chunk reads and writes to [`MAX_CONCURRENT_DISK_OPS`]. The blocking work owns
        /// its permit, because it continues if the caller stops waiting.
        disk_permits: Arc<Semaphore> = Arc::new(Semaphore::new(MAX_CONCURRENT_DISK_OPS)),
        /// The uploaded chunks that are not on disk yet.
        pub(super) pending_writes: PendingWrites,
        deleted: Arc<DeletedBlobs>,
        /// For each replica, the blobs that it should have but could not read. The next run of the
        /// blob repair removes them from this map and repairs them.
        pub(super) suspects: Mutex<BTreeMap<ReplicaKey, BTreeSet<BlobId>>>,
    }
}

impl LocalBlobs {
    /// Reads a chunk from the local replica, and schedules a repair if the chunk should exist but
    /// is unreadable. Returns `None` if the chunk may exist but cannot be read now.
    async fn read_local_chunk(
        &self,
        group: &RaftGroup,
        (blob, index): (BlobId, u32),
    ) -> Option<ChunkResult> {
        let permit = Arc::clone(&self.disk_permits).acquire_owned().await.ok()?;
        let (store, id) = (Arc::clone(&self.replicas.stores.blobs), group.id);
        let get = move || {
            let _permit = permit;
            store.get(id, blob, index).ok_or_else(|| store.is_absent(id, blob, index))
        };
        let is_absent = match spawn_blocking(get).await {
            Ok(chunk) => {
                metrics::SERVED_BYTES.increment(chunk.len() as u64);
                return Some(ChunkResult::Chunk(chunk));
            }
            Err(is_absent) => is_absent,
        };
        match read_rows(group, |rows| blobs::read(rows, blob))? {
            None => {
                let slots = read_rows(group, |rows| Ownership::read(rows))?.slots();
                Some(slots.map_or(ChunkResult::NotFound, ChunkResult::NotFoundIn))
            }
            Some(row) if row.is_written_off() => Some(ChunkResult::WrittenOff),
            Some(_) => {
                self.mark_suspect(group, blob);
                is_absent.then_some(ChunkResult::FileMissing)
            }
        }
    }

    /// Stores a chunk that was fetched from another replica.
    pub(super) async fn store_chunk(
        &self,
        group: &RaftGroup,
        (blob, index): (BlobId, u32),
        chunk: Bytes,
    ) -> Option<()> {
        let permit = Arc::clone(&self.disk_permits).acquire_owned().await.ok()?;
        let blob_guard = group.state.blob_lock().await?;
        let (store, id) = (Arc::clone(&self.replicas.stores.blobs), group.id);
        let reservation = self.health.disk.space.reserve(WriteKind::Repair, chunk.len() as u64)?;
        let deleted = Arc::clone(&self.deleted);
        // An abort that reached this replica before the blob's row must not prevent a repair.
        if read_rows(group, |rows| is_referenced(rows, blob))? {
            deleted.forget(id, blob);
        }
        let put = move || {
            let _guards = (reservation, permit, blob_guard);
            deleted.put_unless_deleted(&*store, (id, blob, index), &chunk)
        };
        spawn_blocking(put).await.ok()?.then_some(())
    }

    /// Adds the chunks of a blob that the replica lacks, but that this node stores for one of the
    /// groups in `sources`.
    pub(super) async fn link_chunks(
        &self,
        group: &RaftGroup,
        (blob, chunk_count): (BlobId, u32),
        sources: Vec<GroupId>,
    ) -> Option<()> {
        let permit = Arc::clone(&self.disk_permits).acquire_owned().await.ok()?;
        let blob_guard = group.state.blob_lock().await?;
        let (store, id) = (Arc::clone(&self.replicas.stores.blobs), group.id);
        spawn_blocking(move || {
            let _guards = (permit, blob_guard);
            let chunks: Vec<_> = (0..chunk_count).map(|index| (blob, index)).collect();
            sources
                .into_iter()
                .try_for_each(|source| store.link(source, id, &chunks).map(drop))
                .ok()
        })
        .await
    }

    /// Returns the root checksum of a blob, or `None` if this replica lacks a chunk.
    pub(super) async fn read_root(
        &self,
        group: GroupId,
        (blob, chunk_count): (BlobId, u32),
    ) -> Option<Checksum> {
        let permit = Arc::clone(&self.disk_permits).acquire_owned().await.ok()?;
        let store = Arc::clone(&self.replicas.stores.blobs);
        spawn_blocking(move || {
            let _permit = permit;
            store.root_checksum(group, blob, chunk_count)
        })
        .await
    }

    /// Returns `true` if this replica has all chunks of a blob. Reads only the chunk headers.
    pub(super) async fn has_all_chunks(
        &self,
        group: GroupId,
        (blob, row): (BlobId, &BlobRow),
    ) -> bool {
        self.read_root(group, (blob, row.chunk_count())).await == Some(row.root)
    }

    /// Checks [`LocalBlobs::has_all_chunks`] for many blobs in one blocking task, and returns the
    /// blobs that pass the check.
    pub(super) async fn find_complete(
        &self,
        group: GroupId,
        blobs: impl Iterator<Item = &(BlobId, BlobRow)>,
    ) -> BTreeSet<BlobId> {
        let expected: Vec<_> =
            blobs.map(|(blob, row)| (*blob, row.chunk_count(), row.root)).collect();
        if expected.is_empty() {
            return BTreeSet::new();
        }
        let store = Arc::clone(&self.replicas.stores.blobs);
        spawn_blocking(move || {
            let complete = expected.into_iter().filter(|&(blob, chunk_count, root)| {
                store.root_checksum(group, blob, chunk_count) == Some(root)
            });
            complete.map(|(blob, ..)| blob).collect()
        })
        .await
    }

    /// Returns the blobs of which at least one file does not exist.
    pub(super) async fn find_absent(
        &self,
        group: GroupId,
        page: Vec<(BlobId, BlobRow)>,
    ) -> Vec<BlobId> {
        if page.is_empty() {
            return Vec::new();
        }
        let store = Arc::clone(&self.replicas.stores.blobs);
        spawn_blocking(move || {
            let is_absent = |(blob, row): &(BlobId, BlobRow)| {
                (0..row.chunk_count()).any(|index| store.is_absent(group, *blob, index))
            };
            page.into_iter().filter(is_absent).map(|(blob, _)| blob).collect()
        })
        .await
    }

    /// Records that the replica cannot read a blob that it should have, so that the next run of the
    /// blob repair fetches the blob.
    pub(super) fn mark_suspect(&self, group: &RaftGroup, blob: BlobId) {
        self.suspects.lock().entry(replica_key(group)).or_default().insert(blob);
    }

    /// Verifies the first referenced chunk at or after `cursor`, and schedules a repair if it is
    /// corrupt. Returns `None` after the last chunk.
    pub(crate) async fn scrub(
        &self,
        group: &Arc<RaftGroup>,
        cursor: (BlobId, u32),
    ) -> Option<ChunkScrubResult> {
        let (blob, row) = read_rows(group, |rows| list_blobs(rows, cursor.0, 1))?.pop()?;
        let index = if blob == cursor.0 { cursor.1 } else { 0 };
        if index >= row.chunk_count() || row.is_written_off() {
            return Some(ChunkScrubResult {
                bytes: 0,
                is_corrupt: false,
                next: (next_id(blob), 0),
            });
        }
        let (bytes, is_corrupt) = match self.read_local_chunk(group, (blob, index)).await {
            Some(ChunkResult::Chunk(chunk)) => (chunk.len() as u64, false),
            Some(ChunkResult::FileMissing) | None => (0, true),
            Some(ChunkResult::NotFound | ChunkResult::NotFoundIn(_) | ChunkResult::WrittenOff) => {
                (0, false)
            }
        };
        Some(ChunkScrubResult { bytes, is_corrupt, next: (blob, index + 1) })
    }

    /// Deletes the local chunks of an aborted upload, unless a row references the blob.
    pub(super) async fn abort_upload(
        &self,
        group: &Arc<RaftGroup>,
        blob: ReleasedBlob,
    ) -> Option<()> {
        let blob_guard = group.state.blob_lock().await?;
        if !read_rows(group, |rows| is_referenced(rows, blob.0))? {
            self.remove_blobs(group, vec![blob], blob_guard).await;
        }
        Some(())
    }

    /// Deletes the chunk files of the blobs that the replica has stopped referencing since the last
    /// call.
    pub(super) async fn remove_released(&self, group: &Arc<RaftGroup>) -> Option<()> {
        let released = group.state.take_released();
        if released.is_empty() {
            return Some(());
        }
        let blob_guard = group.state.blob_lock().await?;
        self.remove_blobs(group, released, blob_guard).await;
        Some(())
    }

    /// Deletes the chunk files of blobs that no row references, and that no log entry can add. This
    /// includes released blobs whose files the node did not delete before it stopped.
    pub(super) async fn collect_garbage(&self, group: &Arc<RaftGroup>, now_ms: u64) -> Option<()> {
        for (step, chunks) in self.list_chunks(group).await?.chunks(GC_STEP_CHUNKS).enumerate() {
            if step > 0 {
                tokio::time::sleep(GC_STEP_PAUSE).await;
            }
            let blob_guard = group.state.blob_lock().await?;
            let replica = Arc::clone(group);
            let is_closed = move |&(blob, _): &(BlobId, u32)| {
                commit_deadline_ms(blob) < now_ms
                    || read_rows(&replica, |rows| has_tombstone(rows, blob)) == Some(true)
            };
            self.remove_unused(group, Vec::from(chunks).into_iter().filter(is_closed), blob_guard)
                .await;
        }
        Some(())
    }

    /// Lists a replica's chunk files. They are in the order of their rows, so that checking them
    /// reads each page of rows only once.
    async fn list_chunks(&self, group: &RaftGroup) -> Option<Vec<(BlobId, u32)>> {
        let _blob_guard = group.state.blob_lock().await?;
        let (store, id) = (Arc::clone(&self.replicas.stores.blobs), group.id);
        let result = spawn_blocking(move || {
            let mut chunks = Vec::new();
            let result = store.for_each_chunk(id, &mut |blob, index| chunks.push((blob, index)));
            chunks.sort_unstable();
            result.map(|()| chunks)
        });
        result.await.inspect_err(|error| tracing::error!(%error, "failed to list blob chunks")).ok()
    }

    async fn remove_blobs(
        &self,
        group: &Arc<RaftGroup>,
        blobs: Vec<ReleasedBlob>,
        guard: BlobGuard,
    ) {
        blobs.iter().for_each(|(blob, _)| self.deleted.insert(group.id, *blob));
        let chunks = blobs.into_iter().flat_map(|(blob, count)| (0..count).map(move |i| (blob, i)));
        self.remove_unused(group, chunks, guard).await;
    }

    /// Deletes those of a replica's chunk files that no shard on this node needs.
    async fn remove_unused(
        &self,
        group: &Arc<RaftGroup>,
        chunks: impl IntoIterator<Item = (BlobId, u32)> + Send + 'static,
        guard: BlobGuard,
    ) {
        let (store, replica) = (Arc::clone(&self.replicas.stores.blobs), Arc::clone(group));
        let mut shards = self.replicas.all_groups();
        shards.retain(|shard| shard.id != METADATA_GROUP);
        spawn_blocking(move || {
            let _guard = guard;
            for (blob, index) in chunks {
                let is_unused = |shard: &RaftGroup| {
                    read_rows(shard, |rows| is_referenced(rows, blob)) == Some(false)
                };
                // Files from before a split may be the only copy for another shard, whose repair
                // has yet to link them.
                let is_linked = |shard: &RaftGroup| !store.is_absent(shard.id, blob, index);
                if is_unused(&replica) && shards.iter().all(|it| is_unused(it) || is_linked(it)) {
                    store.remove(replica.id, blob, index);
                }
            }
        })
        .await;
    }
}

pub(super) fn replica_key(group: &RaftGroup) -> ReplicaKey {
    (group.id, group.incarnation())
}

/// Runs `reader` on a replica's rows. Logs an error and returns `None` if the read fails. Corrupt
/// replicas are detected elsewhere.
pub(crate) fn read_rows<T>(
    group: &RaftGroup,
    reader: impl FnOnce(&dyn heliograph_storage::RowsRead) -> Result<T, heliograph_storage::Error>,
) -> Option<T> {
    let (mut reader, mut result) = (Some(reader), None);
    group.state.read(&mut |rows| result = reader.take().map(|reader| reader(rows)));
    result?
        .inspect_err(
            |error| tracing::error!(group = group.id.0, %error, "failed to read blob rows"),
        )
        .ok()
}
