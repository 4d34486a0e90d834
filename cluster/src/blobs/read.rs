//! Reads blobs from any replica that has them.

use std::time::Duration;

use bytes::Bytes;
use heliograph_storage::{BlobId, BlobKey, GroupId};
use tokio::time::Instant;

use super::{
    RETRY_BACKOFF, replica_nodes,
    wire::{BlobCall, BlobRequest, BlobResponse},
};
use crate::{
    metadata::group_ids::group_of,
    model::{Blob, ShardId},
    node::context::Context,
    raft::spawn_blocking,
};

/// Time allowed for one replica to return a chunk before the next replica is tried. This is enough
/// at 1 MB/s.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a blob cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BlobReadError {
    /// Every replica reports that the blob is no longer referenced.
    #[error("no replica has the blob")]
    NotFound,
    /// The shard still references the blob, but every replica has confirmed that it has no copy.
    #[error("every copy of the blob is lost")]
    Lost,
    /// The blob is lost, and an operator has accepted the loss.
    #[error("the blob was written off")]
    WrittenOff,
    /// No replica that has the blob responded in time.
    #[error("no replica that has the blob responded")]
    Unavailable,
}

/// Reads and decrypts one chunk of a blob.
pub(crate) async fn read(
    context: &Context,
    shard: ShardId,
    blob: &Blob,
    index: u32,
    deadline: Instant,
) -> Result<Bytes, BlobReadError> {
    let key = BlobKey::new(blob.key);
    let chunk_id = (group_of(shard), BlobId(blob.id), index);
    let decrypt = move |ciphertext: Bytes| key.decrypt(index, &ciphertext).map(Bytes::from);
    read_chunk(context, chunk_id, deadline, decrypt).await
}

/// Reads a chunk from any replica and returns the result of `decrypt`. Retries until the deadline
/// while replicas are unavailable.
pub(crate) async fn read_chunk(
    context: &Context,
    (group, blob, index): (GroupId, BlobId, u32),
    deadline: Instant,
    decrypt: impl Fn(Bytes) -> Option<Bytes> + Clone + Send + 'static,
) -> Result<Bytes, BlobReadError> {
    let permit =
        tokio::time::timeout_at(deadline, context.blob_repairer.download_permits.acquire()).await;
    let _permit = permit.ok().and_then(Result::ok).ok_or(BlobReadError::Unavailable)?;
    loop {
        match find_chunk(context, (group, blob, index), ATTEMPT_TIMEOUT, deadline, decrypt.clone())
            .await
        {
            Err(BlobReadError::Unavailable) if Instant::now() + RETRY_BACKOFF < deadline => {
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
            Err(BlobReadError::Lost) => {
                context.blob_repairer.report_lost_read(group);
                return Err(BlobReadError::Lost);
            }
            result => return result,
        }
    }
}

/// Requests a chunk from one replica after another, allowing each replica `timeout`.
///
/// A loss is reported only after two rounds. In one round, a replica could repair its copy just
/// after responding. The source of that repair could then lose its own copy before it is queried.
pub(super) async fn find_chunk(
    context: &Context,
    (group, blob, index): (GroupId, BlobId, u32),
    timeout: Duration,
    deadline: Instant,
    decrypt: impl Fn(Bytes) -> Option<Bytes> + Clone + Send + 'static,
) -> Result<Bytes, BlobReadError> {
    let call = BlobCall::new(BlobRequest::Get { group, blob, index });
    for _ in 0..2 {
        let mut responses = Vec::new();
        for node in replica_nodes(context, group) {
            let attempt_deadline = deadline.min(Instant::now() + timeout);
            let result = tokio::time::timeout_at(
                attempt_deadline,
                call.send(context, node, attempt_deadline),
            )
            .await;
            match result.ok().flatten() {
                Some(BlobResponse::Chunk(ciphertext)) => {
                    let decrypt = decrypt.clone();
                    if let Some(chunk) = spawn_blocking(move || decrypt(ciphertext)).await {
                        return Ok(chunk);
                    }
                    tracing::error!(%node, "failed to decrypt blob chunk, this is a bug");
                    // A copy that cannot be decrypted is as useless as a deleted one.
                    responses.push(Some(BlobResponse::FileMissing));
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

/// Determines why no replica returned a chunk. `None` stands for a replica that did not respond.
///
/// Both `NotFound` and `Lost` need the agreement of every replica. Replicas disagree while the
/// blob's release is being applied, and a replica that does not respond may have the last copy.
fn classify(responses: &[Option<BlobResponse>]) -> BlobReadError {
    let all = |expected| {
        !responses.is_empty()
            && responses.iter().all(|response| response.as_ref() == Some(expected))
    };
    if responses.contains(&Some(BlobResponse::WrittenOff)) {
        BlobReadError::WrittenOff
    } else if all(&BlobResponse::NotFound) {
        BlobReadError::NotFound
    } else if all(&BlobResponse::FileMissing) {
        BlobReadError::Lost
    } else {
        BlobReadError::Unavailable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blob_is_lost_or_gone_only_if_every_replica_agrees() {
        let [absent, not_found, written_off] =
            [BlobResponse::FileMissing, BlobResponse::NotFound, BlobResponse::WrittenOff].map(Some);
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
