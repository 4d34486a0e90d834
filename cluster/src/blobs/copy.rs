//! Copies contents of messages from one shard to another, for linked devices.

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

/// Writes the content of a message, which `from` holds, for a row of `to` to hold. `None` where nobody has it any
/// more.
///
/// # Errors
/// Those of [`write`].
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
        // The linked device is told that the content is missing.
        Err(BlobReadError::NotFound | BlobReadError::Lost | BlobReadError::WrittenOff) => Ok(None),
        Err(BlobReadError::Unavailable) => Err(RelayError::Unavailable),
    }
}
