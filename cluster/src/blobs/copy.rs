//! Copies the content of a message from one shard to another, for linked devices.

use heliograph_cluster_api::RelayError;
use tokio::time::{Instant, timeout_at};

use super::{
    read::{BlobReadError, read},
    write::write,
};
use crate::{
    model::{Blob, ShardId, UploadedBlob},
    node::context::Context,
};

/// Copies a message's blob from shard `from` to shard `to`. Returns `None` if the source blob was
/// released or lost.
///
/// # Errors
/// Returns `Overloaded` if too many transfers are running, `Unavailable` if the replicas do not
/// respond in time, and `NoSpace` if the target replicas have no space for blobs.
pub(crate) async fn copy(
    context: &Context,
    (from, to): (ShardId, ShardId),
    blob: &Blob,
    deadline: Instant,
) -> Result<Option<UploadedBlob>, RelayError> {
    let permit = timeout_at(deadline, context.blob_repairer.copy_permits.acquire()).await;
    let _permit = permit.ok().and_then(Result::ok).ok_or(RelayError::Overloaded)?;
    match read(context, from, blob, 0, deadline).await {
        Ok(content) => write(context, to, &content, deadline).await.map(Some),
        // The linked device receives the message with its content marked as missing.
        Err(BlobReadError::NotFound | BlobReadError::Lost | BlobReadError::WrittenOff) => Ok(None),
        Err(BlobReadError::Unavailable) => Err(RelayError::Unavailable),
    }
}
