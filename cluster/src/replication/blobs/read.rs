//! Reads blobs from any replica that has them.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use heliograph_log_throttle::LogThrottle;
use heliograph_storage::{BlobId, BlobKey, GroupId};
use heliograph_transport::{Lane, NodeId};
use tokio::{sync::Semaphore, time::Instant};

use super::{
    MAX_CONCURRENT_TRANSFERS, RETRY_BACKOFF,
    local::{ChunkResult, GetChunk, LocalBlobs},
    replica_nodes,
};
use crate::{
    metadata::group_ids::group_of,
    model::{Blob, Slot},
    replication::membership::Membership,
    rpc,
    runtime::spawn_blocking,
    telemetry::metrics,
};

/// Time allowed for one replica to return a chunk before the next replica is tried. This is enough
/// at 1 MB/s.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// Minimum time between two log lines about reads of lost blobs, since clients can repeat such
/// reads.
const LOST_READ_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Why a blob cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BlobReadError {
    /// Every replica reports that the blob is no longer referenced.
    NotFound,
    /// No replica has a copy. Clients must wait, because an operator may still restore the files.
    Lost,
    /// The blob is lost, and an operator has accepted the loss.
    WrittenOff,
    /// No replica that has the blob responded in time.
    Unavailable,
}

/// The replicas from which a blob is read.
#[derive(Clone, Copy, Debug)]
pub(crate) enum BlobLocation {
    /// The replicas of one Raft group.
    Group(GroupId),
    /// The replicas of the shard that owns this slot, which can change during the read.
    Owner(Slot),
}

impl BlobLocation {
    /// Interprets a replica's response. Returns `None` if a split has moved the blob's owner to
    /// another shard, so that the response says nothing about the blob.
    fn interpret(self, response: ChunkResult) -> Option<ChunkResult> {
        match (self, response) {
            (Self::Owner(slot), ChunkResult::NotFoundIn(slots)) if !slots.contains(&slot.0) => None,
            (_, ChunkResult::NotFoundIn(_)) => Some(ChunkResult::NotFound),
            (_, response) => Some(response),
        }
    }
}

component! {
    /// Reads chunks from the local replica or from a peer.
    pub(crate) struct BlobReader {
        membership: Arc<Membership>,
        local: Arc<LocalBlobs>,
    } state {
        /// Limits chunk downloads to [`MAX_CONCURRENT_TRANSFERS`].
        download_permits: Semaphore = Semaphore::new(MAX_CONCURRENT_TRANSFERS),
        /// Limits the log line about failed reads of lost blobs.
        lost_reads: LogThrottle = LogThrottle::new(LOST_READ_LOG_INTERVAL),
    }
}

impl BlobReader {
    /// Reads and decrypts one chunk of a blob.
    pub(crate) async fn read(
        &self,
        location: BlobLocation,
        blob: &Blob,
        index: u32,
        deadline: Instant,
    ) -> Result<Bytes, BlobReadError> {
        let key = BlobKey::new(blob.key);
        let chunk_id = (location, BlobId(blob.id), index);
        let decrypt = move |ciphertext: Bytes| key.decrypt(index, &ciphertext).map(Bytes::from);
        self.read_chunk(chunk_id, deadline, decrypt).await
    }

    /// Reads a chunk from any replica and returns the result of `decrypt`. Retries until the
    /// deadline while replicas are unavailable.
    pub(crate) async fn read_chunk(
        &self,
        (location, blob, index): (BlobLocation, BlobId, u32),
        deadline: Instant,
        decrypt: impl Fn(Bytes) -> Option<Bytes> + Clone + Send + 'static,
    ) -> Result<Bytes, BlobReadError> {
        let permit = tokio::time::timeout_at(deadline, self.download_permits.acquire()).await;
        let _permit = permit.ok().and_then(Result::ok).ok_or(BlobReadError::Unavailable)?;
        let (network, local) = (&*self.membership.network, &*self.local);
        let request = |node, request: GetChunk| async move {
            let deadline = deadline.min(Instant::now() + ATTEMPT_TIMEOUT);
            let call = rpc::call(network, local, (node, Lane::Bulk), request, deadline);
            tokio::time::timeout_at(deadline, call).await.ok()?.ok()
        };
        loop {
            match self.find_chunk((location, blob, index), request, decrypt.clone()).await {
                Err(BlobReadError::Unavailable) if Instant::now() + RETRY_BACKOFF < deadline => {
                    tokio::time::sleep(RETRY_BACKOFF).await;
                }
                Err(BlobReadError::Lost) => {
                    self.report_lost_read(self.group(location)?);
                    return Err(BlobReadError::Lost);
                }
                result => return result,
            }
        }
    }

    /// Requests a blob chunk from one replica after another. `request` makes one call, and
    /// returns `None` if the replica does not respond.
    ///
    /// The chunk is reported as lost only after all replicas were queried twice. One round is not
    /// enough: replica A could respond that it has no copy and then fetch the chunk from replica B.
    /// Replica B could then lose its copy before it is queried.
    pub(super) async fn find_chunk<F: Future<Output = Option<ChunkResult>>>(
        &self,
        (location, blob, index): (BlobLocation, BlobId, u32),
        request: impl Fn(NodeId, GetChunk) -> F,
        decrypt: impl Fn(Bytes) -> Option<Bytes> + Clone + Send + 'static,
    ) -> Result<Bytes, BlobReadError> {
        let group = self.group(location)?;
        for _ in 0..2 {
            let mut responses = Vec::new();
            for node in replica_nodes(&self.membership, group) {
                let response = request(node, GetChunk { group, blob, index }).await;
                match response.and_then(|response| location.interpret(response)) {
                    Some(ChunkResult::Chunk(ciphertext)) => {
                        let decrypt = decrypt.clone();
                        if let Some(chunk) = spawn_blocking(move || decrypt(ciphertext)).await {
                            return Ok(chunk);
                        }
                        tracing::error!(%node, "failed to decrypt blob chunk, this is a bug");
                        // Treat a chunk that cannot be decrypted as a missing file, because this
                        // replica's copy is unusable.
                        responses.push(Some(ChunkResult::FileMissing));
                    }
                    response => responses.push(response),
                }
            }
            match classify(&responses) {
                BlobReadError::Lost => {}
                error => return Err(error),
            }
        }
        Err(BlobReadError::Lost)
    }

    fn group(&self, location: BlobLocation) -> Result<GroupId, BlobReadError> {
        match location {
            BlobLocation::Group(group) => Ok(group),
            BlobLocation::Owner(slot) => {
                let topology = self.membership.topology().ok_or(BlobReadError::Unavailable)?;
                Ok(group_of(topology.shard_of(slot)))
            }
        }
    }

    /// Counts and logs a read that failed because no replica has a copy of the blob.
    ///
    /// This informs the operator of the loss even if the recipient acknowledges the blob's message
    /// before any replica has raised its alarm for lost blobs.
    fn report_lost_read(&self, group: GroupId) {
        ::metrics::counter!(metrics::LOST_BLOB_READS_TOTAL).increment(1);
        let Some(suppressed) = self.lost_reads.admit() else { return };
        tracing::error!(group = group.0, suppressed, "read failed, every copy of a blob is lost");
    }
}

/// Determines from the replicas' responses why a blob chunk could not be read. `None` stands for a
/// replica that did not respond.
///
/// The result is `NotFound` or `Lost` only if every replica gave the same response. Responses
/// differ while only some replicas have applied the blob's deletion. A replica that did not respond
/// may have the last copy.
fn classify(responses: &[Option<ChunkResult>]) -> BlobReadError {
    let all = |expected| {
        !responses.is_empty()
            && responses.iter().all(|response| response.as_ref() == Some(expected))
    };
    if responses.contains(&Some(ChunkResult::WrittenOff)) {
        BlobReadError::WrittenOff
    } else if all(&ChunkResult::NotFound) {
        BlobReadError::NotFound
    } else if all(&ChunkResult::FileMissing) {
        BlobReadError::Lost
    } else {
        BlobReadError::Unavailable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blob_is_not_gone_if_a_split_has_moved_its_owner() {
        let interpret = |location: BlobLocation| location.interpret(ChunkResult::NotFoundIn(0..9));
        assert_eq!(interpret(BlobLocation::Owner(Slot(9))), None);
        assert_eq!(interpret(BlobLocation::Owner(Slot(8))), Some(ChunkResult::NotFound));
        assert_eq!(interpret(BlobLocation::Group(GroupId(1))), Some(ChunkResult::NotFound));
    }

    #[test]
    fn blob_is_lost_or_gone_only_if_every_replica_agrees() {
        let [absent, not_found, written_off] =
            [ChunkResult::FileMissing, ChunkResult::NotFound, ChunkResult::WrittenOff].map(Some);
        for (responses, expected) in [
            (vec![absent.clone(); 3], BlobReadError::Lost),
            (vec![not_found.clone(); 3], BlobReadError::NotFound),
            (vec![absent.clone(), absent.clone(), None], BlobReadError::Unavailable),
            (vec![absent.clone(), not_found.clone(), not_found], BlobReadError::Unavailable),
            (vec![absent, written_off, None], BlobReadError::WrittenOff),
            (vec![], BlobReadError::Unavailable),
        ] {
            assert_eq!(classify(&responses), expected, "{responses:?}");
        }
    }
}
