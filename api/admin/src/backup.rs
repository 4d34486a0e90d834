//! What a backup asks for: copies of groups, and their bytes.

use std::time::Duration;

use bytes::Bytes;
use heliograph_cluster_api::admin::{BackupSnapshot, BlobChunkRef, ClusterAdmin, PendingSnapshot};
use heliograph_server::{HttpResponse, Problem, RequestContext, bytes_response, json_response};
use http::StatusCode;
use serde::Deserialize;
use tokio::time::Instant;

use crate::error::to_problem;

/// How long a group's leader may take to write a copy: at 20 MB/s it is one of 12 GB.
pub(crate) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

/// The body of a request for a piece.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ChunkRequest {
    #[serde(rename = "copy")]
    snapshot: BackupSnapshot,
    offset: u64,
}

/// Has the leaders of all groups begin copies.
pub(crate) async fn start_backup(admin: &dyn ClusterAdmin) -> Result<HttpResponse, Problem> {
    let pending =
        admin.start_backup(Instant::now() + SNAPSHOT_TIMEOUT).await.map_err(to_problem)?;
    tracing::info!(groups = pending.len(), "copies for a backup are begun");
    Ok(json_response(StatusCode::OK, &pending))
}

/// Waits until a copy is written.
pub(crate) async fn wait_for_snapshot(
    admin: &dyn ClusterAdmin,
    ctx: &mut RequestContext,
) -> Result<HttpResponse, Problem> {
    let pending: PendingSnapshot =
        ctx.json("Send a copy that was begun, as it was answered.").await?;
    let group = pending.group;
    match admin.wait_for_snapshot(pending, Instant::now() + SNAPSHOT_TIMEOUT).await {
        Ok(snapshot) => {
            tracing::info!(group, node = %snapshot.node, bytes = snapshot.bytes, "copied for a backup");
            Ok(json_response(StatusCode::OK, &snapshot))
        }
        Err(error) => {
            tracing::warn!(group, %error, "a copy for a backup was not made");
            Err(to_problem(error))
        }
    }
}

/// Reads a piece of a copy.
pub(crate) async fn read_snapshot_chunk(
    admin: &dyn ClusterAdmin,
    ctx: &mut RequestContext,
    deadline: Instant,
) -> Result<HttpResponse, Problem> {
    let ChunkRequest { snapshot: wait_for_snapshot, offset } =
        ctx.json("Send {\"copy\": …, \"offset\": …} with a copy as it was answered.").await?;
    let chunk =
        admin.read_snapshot_chunk(wait_for_snapshot, offset, deadline).await.map_err(to_problem)?;
    Ok(binary_response(chunk))
}

/// Reads a piece of a blob.
pub(crate) async fn read_blob_chunk(
    admin: &dyn ClusterAdmin,
    ctx: &mut RequestContext,
    deadline: Instant,
) -> Result<HttpResponse, Problem> {
    let chunk: BlobChunkRef = ctx
        .json("Send {\"group\": 1, \"blob\": \"…\", \"piece\": 0} with a name from a copy.")
        .await?;
    Ok(binary_response(admin.read_blob_chunk(chunk, deadline).await.map_err(to_problem)?))
}

fn binary_response(body: Bytes) -> HttpResponse {
    bytes_response(StatusCode::OK, "application/octet-stream", body)
}
