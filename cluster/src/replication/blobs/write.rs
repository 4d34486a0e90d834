//! Writes blobs. A write succeeds once a majority of the replicas has the blob on disk.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::StreamExt as _;
use heliograph_cluster_api::RelayError;
use heliograph_storage::{BLOB_KEY_BYTES, BlobId, BlobKey, checksum_of, compute_root_checksum};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout_at},
};

use super::{
    MAX_CONCURRENT_TRANSFERS, RETRY_BACKOFF,
    local::{PutChunk, PutResult},
    server::BlobServer,
    shard_time::ShardTimeEstimator,
};
use crate::{
    machine::blobs::blob_id,
    metadata::{
        group_ids::group_of,
        group_placement::{Placement, Replica},
        topology::Topology,
    },
    model::{Blob, CHUNK_BYTES, ShardId, UploadedBlob},
    process::Process,
    replication::{membership::Membership, raft::raft_id},
    runtime::spawn_blocking,
};

/// Time allowed from the start of a blob write until a log entry that references the blob is
/// committed. This is far longer than any request takes. A blob that is not referenced by then is
/// deleted.
const UPLOAD_TTL: Duration = Duration::from_secs(10 * 60);
/// Extra time to wait for more replicas to store a blob chunk while a shard's voters are changing.
///
/// The writer waits if the chunk is on a majority of the old voters or of the new voters, but not
/// of both. This node learns of a completed change late, so it cannot tell which of the two sets is
/// in effect.
const NEW_VOTER_GRACE_PERIOD: Duration = Duration::from_millis(500);
/// Time for deleting a discarded upload. Slower replicas delete it after [`UPLOAD_TTL`].
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why a chunk was not stored on a majority of the replicas.
pub(super) enum ChunkWriteError {
    /// The replicas rejected the upload as expired, because this node underestimated the time on
    /// the shard's clock. The estimate is now corrected, so a retry with a new blob id will be
    /// accepted.
    ClockBehind,
    /// The replicas have no disk space for blobs.
    NoSpace,
    /// Too few replicas responded.
    NoQuorum,
}

component! {
    /// Encrypts chunks and replicates them.
    pub(crate) struct BlobWriter {
        process: Arc<Process>,
        membership: Arc<Membership>,
        server: Arc<BlobServer>,
        pub(super) shard_time: Arc<ShardTimeEstimator>,
    } state {
        /// Limits chunk uploads to [`MAX_CONCURRENT_TRANSFERS`].
        pub(super) upload_permits: Semaphore = Semaphore::new(MAX_CONCURRENT_TRANSFERS),
    }
}

impl BlobWriter {
    /// Writes `content` as a blob to the replicas of `shard`. The caller must then commit a row
    /// that references the blob.
    ///
    /// # Errors
    /// Returns [`RelayError::NoSpace`] if the replicas have no space for blobs, and
    /// [`RelayError::Overloaded`] if too many uploads are running. Returns
    /// [`RelayError::Unavailable`] if no majority responds before `deadline`. Chunks of a failed or
    /// canceled write are deleted.
    pub(crate) async fn write(
        &self,
        shard: ShardId,
        content: &Bytes,
        deadline: Instant,
    ) -> Result<UploadedBlob, RelayError> {
        let permit = timeout_at(deadline, self.upload_permits.acquire()).await;
        let _permit = permit.ok().and_then(Result::ok).ok_or(RelayError::Overloaded)?;
        loop {
            match self.try_write(shard, content, deadline).await {
                Ok(uploaded) => return Ok(uploaded),
                Err(ChunkWriteError::ClockBehind) => {}
                Err(ChunkWriteError::NoSpace) => return Err(RelayError::NoSpace),
                Err(ChunkWriteError::NoQuorum) if Instant::now() + RETRY_BACKOFF >= deadline => {
                    return Err(RelayError::Unavailable);
                }
                Err(ChunkWriteError::NoQuorum) => tokio::time::sleep(RETRY_BACKOFF).await,
            }
        }
    }

    /// Deletes an uploaded blob in the background. No command that references the blob may have
    /// been applied, or may still be on its way.
    pub(crate) fn discard(&self, shard: ShardId, blob: &Blob) {
        let (server, blob) = (Arc::clone(&self.server), (BlobId(blob.id), blob.chunk_count()));
        self.process.tasks.spawn("discard-upload", async move {
            server.abort(group_of(shard), blob, Instant::now() + DISCARD_TIMEOUT).await;
        });
    }

    /// Generates a random encryption key and an id for a new blob. The id contains the upload's
    /// deadline, which is `lease` from now.
    pub(super) fn generate_id_and_key(
        &self,
        shard: ShardId,
        lease: Duration,
    ) -> (BlobId, [u8; BLOB_KEY_BYTES]) {
        let env = &self.process.env;
        let now_ms = self.shard_time.shard_time_ms(shard);
        let lease_ms = u64::try_from(lease.as_millis()).unwrap_or(u64::MAX);
        let mut key = [0; BLOB_KEY_BYTES];
        env.entropy.fill(&mut key);
        (blob_id(now_ms + lease_ms, env.random_u64()), key)
    }

    async fn try_write(
        &self,
        shard: ShardId,
        content: &Bytes,
        deadline: Instant,
    ) -> Result<UploadedBlob, ChunkWriteError> {
        let topology = self.membership.topology().ok_or(ChunkWriteError::NoQuorum)?;
        let (id, key) = self.generate_id_and_key(shard, UPLOAD_TTL);
        let blob = Blob { id: id.0, key, bytes: content.len() as u64 };
        let unfinished = DiscardOnDrop(self, shard, &blob);
        let (mut stored_on, mut checksums) = (None, Vec::new());
        for (index, offset) in (0_u32..).zip((0..content.len()).step_by(CHUNK_BYTES)) {
            let chunk = content.slice(offset..content.len().min(offset + CHUNK_BYTES));
            let cipher = BlobKey::new(key);
            let (checksum, chunk) = spawn_blocking(move || {
                let chunk = cipher.encrypt(index, &chunk);
                (checksum_of(id, index, &chunk), Bytes::from(chunk))
            })
            .await;
            checksums.push(checksum);
            let request = PutChunk { group: group_of(shard), blob: id, index, chunk };
            let acked = self.replicate_chunk(shard, request, deadline).await?;
            // Keep in `stored_on` only the replicas that have stored every chunk of the blob so
            // far.
            stored_on = Some(stored_on.as_ref().unwrap_or(&acked) & &acked);
        }
        std::mem::forget(unfinished);
        let root = compute_root_checksum(checksums);
        Ok(uploaded_blob(blob, root, stored_on.unwrap_or_default(), &topology, shard))
    }

    /// Sends a chunk to all replicas. Once a majority has stored it, returns the Raft ids of those
    /// replicas.
    pub(super) async fn replicate_chunk(
        &self,
        shard: ShardId,
        request: PutChunk,
        deadline: Instant,
    ) -> Result<BTreeSet<u64>, ChunkWriteError> {
        let topology = self.membership.topology().ok_or(ChunkWriteError::NoQuorum)?;
        let placement = topology.placement(shard).ok_or(ChunkWriteError::NoQuorum)?;
        let mut responses =
            self.server.broadcast(&*self.server.local, request.group, &request, deadline);
        let (mut stored_on, mut wait_deadline) = (BTreeSet::new(), deadline);
        let mut error = ChunkWriteError::NoQuorum;
        while let Ok(Some(response)) = timeout_at(wait_deadline, responses.next()).await {
            match response {
                Some(PutResult::Stored { replica }) => {
                    stored_on.insert(replica);
                }
                Some(PutResult::LeaseExpired { now_ms }) => {
                    self.shard_time.record(shard, now_ms);
                    return Err(ChunkWriteError::ClockBehind);
                }
                Some(PutResult::NoSpace) => error = ChunkWriteError::NoSpace,
                None => {}
            }
            match quorum_coverage(placement, &stored_on) {
                QuorumCoverage::Full => return Ok(stored_on),
                QuorumCoverage::Partial if wait_deadline == deadline => {
                    wait_deadline = deadline.min(Instant::now() + NEW_VOTER_GRACE_PERIOD)
                }
                _ => {}
            }
        }
        if quorum_coverage(placement, &stored_on) == QuorumCoverage::None {
            Err(error)
        } else {
            Ok(stored_on)
        }
    }
}

/// Describes a blob that `replicas` have stored for `shard`.
pub(super) fn uploaded_blob(
    blob: Blob,
    root: [u8; 32],
    replicas: BTreeSet<u64>,
    topology: &Topology,
    shard: ShardId,
) -> UploadedBlob {
    let child_shard = topology.parent_of(shard).map(|_| shard.0);
    UploadedBlob { blob, root, replicas: replicas.into_iter().collect(), child_shard }
}

/// Deletes the chunks of a write that fails, or whose client disconnects.
struct DiscardOnDrop<'a>(&'a BlobWriter, ShardId, &'a Blob);

impl Drop for DiscardOnDrop<'_> {
    fn drop(&mut self) {
        self.0.discard(self.1, self.2);
    }
}

/// Which majorities have stored a blob chunk. While replicas move, a shard has two voter sets: the
/// current voters and the voters after the move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QuorumCoverage {
    None,
    /// Only one of the two voter sets, current or planned, has the chunk on a majority of its
    /// replicas.
    Partial,
    /// A majority of the current voters has the chunk, and so does a majority of the planned
    /// voters.
    Full,
}

pub(super) fn quorum_coverage(placement: &Placement, stored_on: &BTreeSet<u64>) -> QuorumCoverage {
    let has_majority = |replicas: &[Replica]| {
        let has_chunk =
            |replica: &&Replica| stored_on.contains(&raft_id(replica.node, replica.incarnation));
        replicas.iter().filter(has_chunk).count() > replicas.len() / 2
    };
    match (has_majority(&placement.voters), has_majority(&placement.target)) {
        (true, true) => QuorumCoverage::Full,
        (false, false) => QuorumCoverage::None,
        _ => QuorumCoverage::Partial,
    }
}

#[cfg(test)]
mod tests {
    use heliograph_transport::NodeId;

    use super::*;

    #[test]
    fn coverage_counts_current_and_target_voters() {
        let node = |id| NodeId(id);
        let mut placement = Placement::initial(&[node(1), node(2), node(3)]);
        let stored_on = |ids: &[(u16, u32)]| -> BTreeSet<u64> {
            ids.iter().map(|(id, incarnation)| raft_id(node(*id), *incarnation)).collect()
        };
        assert_eq!(quorum_coverage(&placement, &stored_on(&[(1, 0)])), QuorumCoverage::None);
        assert_eq!(
            quorum_coverage(&placement, &stored_on(&[(1, 0), (3, 0)])),
            QuorumCoverage::Full
        );
        placement.retarget(&[node(1), node(2), node(4)]);
        assert_eq!(
            quorum_coverage(&placement, &stored_on(&[(1, 0), (3, 0)])),
            QuorumCoverage::Partial
        );
        assert_eq!(
            quorum_coverage(&placement, &stored_on(&[(1, 0), (3, 0), (4, 1)])),
            QuorumCoverage::Full
        );
        assert_eq!(
            quorum_coverage(&placement, &stored_on(&[(1, 0), (4, 0)])),
            QuorumCoverage::None,
            "a chunk stored by an older replica on node 4 must not count toward the majority"
        );
    }
}
